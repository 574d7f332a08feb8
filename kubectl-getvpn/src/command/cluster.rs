//! Implementation of the subcommands that operate on a cluster.

mod check;
mod complete;
mod connectivity;
mod explain;
mod exposure;
mod inspect;
mod list;
mod logs;
mod migration;
mod network_policies;
mod protect;
mod reregister;
mod signing_key;

use std::net::SocketAddr;
use std::process::ExitCode;

use crds::admin::request::{AdmitRequest, EvictRequest, RekeyAccepted, RekeyRequest};
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Service;
use operator_core::lists::distinct;
use operator_core::member_configuration::external_key_servers;
use operator_core::names;
use operator_core::sharing::{GroupKey, is_foreign};

pub(crate) use self::complete::names;
use self::list::List;
use super::Failure;
use super::delivery::{Delivery, POLL_INTERVAL};
use crate::cli::{ClusterArguments, ClusterCommand, Listing, MemberCommand, Output, Packet};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::{KeyServers, host_of};
use crate::cluster::table::whole;
use crate::cluster::{certificate, gateway_config, reference, resources};

/// The cluster connection and output format of a running command.
pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) output: Output,
}

fn executor() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

pub(crate) fn run(
    arguments: &ClusterArguments,
    command: ClusterCommand,
) -> Result<ExitCode, Failure> {
    if arguments.output == Output::Name && !command.lists() {
        let message = "`-o name` is for lists: groups, keyservers, members and sa";
        return Err(Failure::usage(message));
    }
    with_session(arguments, async |session| session.run(command).await)
}

pub(crate) fn explain(arguments: &ClusterArguments, packet: &Packet) -> Result<ExitCode, Failure> {
    with_session(arguments, async |session| session.explain(packet).await)
}

fn with_session(
    arguments: &ClusterArguments,
    command: impl AsyncFnOnce(&Session) -> Result<ExitCode, Failure>,
) -> Result<ExitCode, Failure> {
    let executor = executor()
        .map_err(|error| Failure::usage(format!("cannot start the async runtime: {error}")))?;
    executor.block_on(async {
        let session = Session {
            connection: Connection::open(arguments).await?,
            output: arguments.output,
        };
        let ended = command(&session).await;
        ended.map_err(|failure| match failure {
            Failure::Cluster(error) => error.from_server(&session.connection.server).into(),
            other => other,
        })
    })
}

impl Session {
    async fn run(&self, command: ClusterCommand) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        match command {
            ClusterCommand::Protect(arguments) => self.protect(arguments).await,
            ClusterCommand::Unprotect(targets) => self.unprotect(targets).await,
            ClusterCommand::Migration { group, retry } => self.migration(group, retry).await,
            ClusterCommand::Exposure { if_strict } => self.exposure(if_strict).await,
            ClusterCommand::Status { group } => {
                let (there, group) = self.at_group(group).await?;
                there.status(&group).await
            }
            ClusterCommand::Groups { listing, array } => {
                self.list(List::Groups { array }, listing).await
            }
            ClusterCommand::Keyservers(listing) => self.list(List::KeyServers, listing).await,
            ClusterCommand::Members {
                group,
                evicted,
                watch,
            } => {
                let list = if evicted {
                    List::Evicted
                } else {
                    List::Members
                };
                self.list(list, Listing { group, watch }).await
            }
            ClusterCommand::Sa(listing) => self.list(List::Keys, listing).await,
            ClusterCommand::Rekey {
                group,
                replace,
                key_encryption_key,
                dry_run,
            } => {
                let request = RekeyRequest {
                    replace,
                    key_encryption_key,
                };
                self.rekey(&group, &request, dry_run).await
            }
            ClusterCommand::Evict { group, member } => self.evict(&group, member).await,
            ClusterCommand::Admit { group, member } => self.admit(&group, member).await,
            ClusterCommand::Reregister {
                pod,
                group,
                fresh,
                dry_run,
            } => match pod {
                Some(pod) => self.reregister_pod(&pod, fresh, dry_run).await,
                // clap requires `--group` when no pod is given.
                None => {
                    self.reregister_group(&group.unwrap_or_default(), dry_run)
                        .await
                }
            },
            ClusterCommand::EncryptStatus { pod } => self.encrypt_status(&pod).await,
            ClusterCommand::ConnectivityTest { group, members } => {
                let (there, group) = self.at_group(group).await?;
                there.connectivity(&group, members).await
            }
            ClusterCommand::Diagnose => self.diagnose().await,
            ClusterCommand::NetworkPolicies => self.network_policies().await,
            ClusterCommand::Sysdump {
                file,
                operator_namespace,
            } => self.system_dump(&file, operator_namespace.as_deref()).await,
            ClusterCommand::Logs { name, tail } => self.logs(&name, tail).await,
            ClusterCommand::Rsa(command) => self.signing_key(command).await,
            ClusterCommand::Member(MemberCommand::Config { name }) => {
                self.member_config(&name).await
            }
            ClusterCommand::Member(MemberCommand::Certificate { name, directory }) => {
                let said = certificate::renew(to, &name, &directory).await?;
                say!("{said}");
                Ok(ExitCode::SUCCESS)
            }
        }
    }

    /// Resolves an optional group name. Returns a session in the group's namespace, and the group's
    /// name.
    async fn at_group(&self, name: Option<String>) -> Result<(Self, String), ClusterError> {
        let (namespace, name) = match name {
            Some(name) => (self.connection.namespace.clone(), name),
            None => self.only_group().await?,
        };
        let connection = self.connection.within(&namespace);
        Ok((
            Self {
                connection,
                output: self.output,
            },
            name,
        ))
    }

    /// Returns the namespace and name of the only group in scope. If there is no group, falls back
    /// to the only group that GroupMembers in scope refer to.
    async fn only_group(&self) -> Result<(String, String), ClusterError> {
        let to = &self.connection;
        let groups = resources::groups(to, None).await?;
        let mut members: Vec<GroupMember> = Vec::new();
        if groups.is_empty() {
            members = to.list(None, "list GroupMembers").await?;
        }
        let named = members
            .iter()
            .filter(|it| is_foreign(it))
            .map(GroupKey::of_member);
        let groups = distinct(groups.iter().map(GroupKey::of).chain(named));
        let place = if to.all_namespaces {
            "any namespace".to_owned()
        } else {
            format!("namespace `{}`", to.namespace)
        };
        match groups.as_slice() {
            [group] => Ok((group.namespace.to_owned(), group.name.to_owned())),
            [] => Err(ClusterError::Usage(format!(
                "there is no GetVpnGroup in {place}; `kubectl getvpn groups -A` lists all groups"
            ))),
            several => {
                let argument = |group: &GroupKey<'_>| match group.namespace == to.namespace {
                    true => group.name.to_owned(),
                    false => format!("{} -n {}", group.name, group.namespace),
                };
                let names: Vec<String> = several.iter().map(argument).collect();
                Err(ClusterError::Usage(format!(
                    "there are several groups in {place}; name one of {}",
                    names.join(", ")
                )))
            }
        }
    }

    /// Fetches a group and connects to its key servers.
    pub(super) async fn key_servers(&self, group: &str) -> Result<KeyServers, ClusterError> {
        let group = resources::group(&self.connection, group).await?;
        KeyServers::of(&self.connection, &group).await
    }

    async fn rekey(
        &self,
        group: &str,
        request: &RekeyRequest,
        dry_run: bool,
    ) -> Result<ExitCode, Failure> {
        let servers = self.key_servers(group).await?;
        if dry_run {
            let status = servers
                .ask(async |client| client.group(group).await)
                .await?;
            let what = if request.replace {
                "all traffic keys would be replaced and the old ones deleted"
            } else {
                "the staged traffic keys would become current"
            };
            say!(
                "{what}; the rekey would go to {} members of {group} (generation {} now). Nothing was changed.",
                status.members,
                status.generation
            );
            return Ok(ExitCode::SUCCESS);
        }
        let accepted = servers
            .ask(async |client| client.rekey(group, request).await)
            .await?;
        say!(
            "rekey of {group} is committed (generation {}); it goes to {} members",
            accepted.generation,
            accepted.members
        );
        confirm(&servers, group, accepted).await
    }

    async fn evict(&self, group: &str, member: String) -> Result<ExitCode, Failure> {
        let request = EvictRequest { member };
        let servers = self.key_servers(group).await?;
        let evicted = servers.ask(async |client| client.evict(group, &request).await);
        let accepted = match evicted.await {
            Ok(accepted) => accepted,
            Err(error) => {
                let listed = servers.ask(async |client| client.members(group).await);
                let listed = listed.await.unwrap_or_default();
                let known = listed.iter().map(|it| it.identity.as_str());
                return Err(reference::advised(error, &request.member, known).into());
            }
        };
        say!(
            "{} is evicted from {group}; {} members get new keys",
            request.member,
            accepted.members
        );
        confirm(&servers, group, accepted).await
    }

    async fn admit(&self, group: &str, member: String) -> Result<ExitCode, Failure> {
        let request = AdmitRequest { member };
        let servers = self.key_servers(group).await?;
        let admitted = servers
            .ask(async |client| client.admit(group, &request).await)
            .await;
        if let Err(error) = admitted {
            let listed = servers.ask(async |client| client.evicted(group).await);
            let listed = listed.await.unwrap_or_default();
            let known = listed.iter().map(|it| it.identity.as_str());
            return Err(reference::advised(error, &request.member, known).into());
        }
        say!("{} may register with {group} again", request.member);
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the addresses at which members outside the cluster reach the key servers of the
    /// group `host`.
    async fn registration_addresses(&self, host: &str) -> Result<Vec<SocketAddr>, ClusterError> {
        let name = names::register_service(host);
        let service = self.connection.named::<Service>().get(&name).await;
        let doing = format!("read the registration Service of {host}");
        let service = service.map_err(ClusterError::api(doing))?;
        if gateway_config::outer_addresses(&service).is_empty() {
            runtime::complain!(
                "note: Service {name} has no IP address outside of the cluster, so `keyServers` contains its cluster IP; set `spec.keyServers.service.type: LoadBalancer` in the group and regenerate the file once an IP is assigned, or enter an address that the machine can reach"
            );
        }
        Ok(gateway_config::addresses(&service))
    }

    async fn member_config(&self, name: &str) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let otherwise = "`kubectl get groupmembers -A` lists all GroupMembers";
        let member: GroupMember = reference::object(to, "GroupMember", name, otherwise).await?;
        if member.spec.pod_selector.is_some() {
            return Err(Failure::usage(format!(
                "GroupMember `{name}` selects pods, whose sidecars are configured automatically; for a gateway, create a GroupMember without `podSelector`"
            )));
        }
        if is_foreign(&member) {
            return Err(Failure::usage(format!(
                "GroupMember `{name}` refers to a group in another namespace; the GroupMember of a gateway or VM must be in the group's namespace"
            )));
        }
        let group = &resources::group(to, &member.spec.group_ref.name).await?;
        let host = host_of(group);
        let addresses = match &group.spec.external_key_servers {
            Some(external) => external_key_servers(external, &member.spec),
            None => self.registration_addresses(&host).await?,
        };
        for advice in operator_core::group_member::warnings::member_warnings(&member) {
            runtime::complain!("note: {advice}");
        }
        for note in gateway_config::left_out(group) {
            runtime::complain!("note: {note}");
        }
        let file = gateway_config::configuration(&member, group, &host, &addresses)
            .map_err(|error| ClusterError::Usage(format!("GroupMember `{name}`: {error}")))?;
        say_text!("{}", whole(self.output, &file));
        Ok(ExitCode::SUCCESS)
    }
}

/// Waits for members to acknowledge a rekey, and prints how many did.
async fn confirm(
    servers: &KeyServers,
    group: &str,
    accepted: RekeyAccepted,
) -> Result<ExitCode, Failure> {
    let started = servers.ask(async |client| Delivery::start(client, group, &accepted).await);
    let mut delivery = started.await?;
    while delivery.is_pending() {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Ignore key servers that do not respond; they contribute no acknowledgements.
        for (_, status) in servers.statuses().await {
            status.iter().for_each(|status| delivery.observe(status));
        }
    }
    Ok(delivery.report()?)
}
