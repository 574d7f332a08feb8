//! Runs commands on a cluster: asks, changes, prints.

mod check;
mod complete;
mod inspect;
mod list;
mod logs;
mod network_policies;
mod reregister;
mod signing_key;

use std::net::SocketAddr;
use std::process::ExitCode;

use crds::admin::request::{AdmitRequest, EvictRequest, RekeyRequest};
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::member_configuration::external_key_servers;
use operator_core::names;
use serde_json::Value;

pub(crate) use self::complete::names;
use self::list::List;
use super::Failure;
use crate::cli::{ClusterArguments, ClusterCommand, MemberCommand, Output};
use crate::cluster::connection::{Choice, Connection};
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::{KeyServers, host_of};
use crate::cluster::{certificate, gateway_config, reference, resources};

/// A command under way.
pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) output: Output,
}

pub(crate) fn run(
    arguments: &ClusterArguments,
    command: ClusterCommand,
) -> Result<ExitCode, Failure> {
    let executor = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| ClusterError::Usage(format!("cannot start: {error}")))?;
    if arguments.output == Output::Name && !command.lists() {
        let message = "`-o name` is for lists: groups, keyservers, members and sa";
        return Err(ClusterError::Usage(message.to_owned()).into());
    }
    executor.block_on(async {
        let choice = Choice {
            kubeconfig: arguments.kubeconfig.clone(),
            context: arguments.context.clone(),
            namespace: arguments.namespace.clone(),
            all_namespaces: arguments.all_namespaces,
            user: arguments.user.clone(),
            user_groups: arguments.user_groups.clone(),
            request_timeout: arguments.request_timeout,
        };
        let session = Session {
            connection: Connection::open(&choice).await?,
            output: arguments.output,
        };
        let ended = session.run(command).await;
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
            ClusterCommand::Status { group: Some(group) } => self.status(&group).await,
            ClusterCommand::Status { group: None } => {
                let (namespace, group) = self.only_group().await?;
                let there = Self {
                    connection: to.within(&namespace),
                    output: self.output,
                };
                there.status(&group).await
            }
            ClusterCommand::Groups { group, watch } => {
                self.list(List::Groups, group.as_deref(), watch).await
            }
            ClusterCommand::Keyservers { group, watch } => {
                self.list(List::KeyServers, group.as_deref(), watch).await
            }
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
                self.list(list, group.as_deref(), watch).await
            }
            ClusterCommand::Sa { group, watch } => {
                self.list(List::Keys, group.as_deref(), watch).await
            }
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
                pod: Some(pod),
                fresh,
                dry_run,
                ..
            } => {
                let pod = reference::pod(to, &pod).await?;
                self.reregister_pod(&pod, fresh, dry_run).await
            }
            // The command line has a group when it has no pod.
            ClusterCommand::Reregister {
                pod: None,
                group,
                dry_run,
                ..
            } => {
                let group = group.unwrap_or_default();
                self.reregister_group(&group, dry_run).await
            }
            ClusterCommand::EncryptStatus { pod } => {
                let pod = reference::pod(to, &pod).await?;
                self.encrypt_status(&pod).await
            }
            ClusterCommand::ConnectivityTest { group, members } => {
                self.connectivity(&group, members).await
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

    /// Namespace and name of the group where there is one.
    async fn only_group(&self) -> Result<(String, String), ClusterError> {
        let to = &self.connection;
        let groups = resources::groups(to, None).await?;
        let place = if to.all_namespaces {
            "any namespace".to_owned()
        } else {
            format!("namespace `{}`", to.namespace)
        };
        match groups.as_slice() {
            [group] => Ok((group.namespace().unwrap_or_default(), group.name_any())),
            [] => Err(ClusterError::Usage(format!(
                "there is no GetVpnGroup in {place}; `kubectl getvpn groups -A` lists all"
            ))),
            several => {
                let names: Vec<String> = several.iter().map(ResourceExt::name_any).collect();
                Err(ClusterError::Usage(format!(
                    "there are several groups in {place}; name one of {}",
                    names.join(", ")
                )))
            }
        }
    }

    /// A group that exists, and its key servers.
    pub(super) async fn key_servers(&self, group: &str) -> Result<KeyServers, ClusterError> {
        let found = resources::groups(&self.connection, Some(group)).await?;
        match found.first() {
            Some(group) => KeyServers::of(&self.connection, group).await,
            None => Err(ClusterError::Usage(format!("there is no group `{group}`"))),
        }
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
        Ok(ExitCode::SUCCESS)
    }

    async fn evict(&self, group: &str, member: String) -> Result<ExitCode, Failure> {
        let request = EvictRequest { member };
        let servers = self.key_servers(group).await?;
        let accepted = match servers
            .ask(async |client| client.evict(group, &request).await)
            .await
        {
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
        Ok(ExitCode::SUCCESS)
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

    /// Where members outside of the cluster reach the key servers of `host`.
    async fn registration_addresses(&self, host: &str) -> Result<Vec<SocketAddr>, ClusterError> {
        let service = self
            .connection
            .named::<Service>()
            .get(&names::register_service(host))
            .await
            .map_err(|source| api(format!("read the registration Service of {host}"), source))?;
        if gateway_config::outer_addresses(&service).is_empty() {
            runtime::complain!(
                "note: Service {} has no IP address outside of the cluster, so `keyServers` names the one inside; set `spec.keyServers.service.type: LoadBalancer` in the group and write the file again when there is one, or name an address that the machine reaches",
                names::register_service(host)
            );
        }
        Ok(gateway_config::addresses(&service))
    }

    async fn member_config(&self, name: &str) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let found = to
            .named::<GroupMember>()
            .get_opt(name)
            .await
            .map_err(|source| api(format!("read GroupMember {name}"), source))?;
        let Some(member) = found else {
            let (all, otherwise) = (
                ListParams::default(),
                "`kubectl get groupmembers -A` lists all",
            );
            return Err(reference::absent::<GroupMember>(to, name, &all, otherwise)
                .await
                .into());
        };
        if member.spec.pod_selector.is_some() {
            return Err(ClusterError::Usage(format!(
                "GroupMember `{name}` selects pods, whose sidecars get their configuration by themselves; make one without `podSelector` for a gateway"
            ))
            .into());
        }
        let groups = resources::groups(to, Some(&member.spec.group_ref.name)).await?;
        let Some(group) = groups.first() else {
            return Ok(ExitCode::FAILURE);
        };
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
        match self.output {
            Output::Json => say!("{:#}", serde_json::to_value(&file).unwrap_or_default()),
            Output::Table | Output::Wide | Output::Name | Output::Yaml => {
                say_text!("{}", serde_saphyr::to_string(&file).unwrap_or_default());
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) fn api(doing: String, source: kube::Error) -> ClusterError {
    ClusterError::Api {
        doing,
        source: Box::new(source),
    }
}

/// UNIX time in milliseconds.
pub(super) fn now() -> u64 {
    u64::try_from(runtime::clock::since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// One value as JSON or YAML.
fn whole(output: Output, value: &Value) -> String {
    match output {
        Output::Yaml => serde_saphyr::to_string(value).unwrap_or_default(),
        Output::Json | Output::Name | Output::Table | Output::Wide => format!("{value:#}\n"),
    }
}
