//! Implementation of the subcommands that operate on a cluster.

mod completion;
mod connectivity;
mod diagnostics;
mod evict;
mod explain;
mod exposure;
mod hosts;
mod install;
mod link;
mod list;
mod logs;
mod migration;
mod network_policies;
mod opening;
mod preflight;
mod protect;
mod report;
mod reregister;
mod scope;
mod signing_key;
mod status;
mod uninstall;

use std::net::SocketAddr;
use std::process::ExitCode;

use crds::admin::request::RekeyRequest;
use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Service;
use kube::api::ListParams;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::objects::names;
use operator_core::pods::member_configuration::external_key_servers;
use operator_core::resources::group_sharing::{is_cross_namespace, key_server_owner_group_name};

pub(crate) use self::completion::fetch_completion_names;
use self::list::ListKind;
use super::{CommandError, admin, build_runtime};
use crate::cli::{ClusterArguments, ClusterCommand, MemberCommand, OutputFormat, PacketArgs};
use crate::cluster::connection::Connection;
use crate::cluster::error::{ClusterError, is_not_found};
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::table::render_structured;
use crate::cluster::{certificate, gateway_config, object_reference, resources};

/// The cluster connection and output format of a running command.
pub(super) struct ClusterSession {
    pub(super) connection: Connection,
    pub(super) output: OutputFormat,
}

pub(crate) fn run(
    arguments: &ClusterArguments,
    mut command: ClusterCommand,
) -> Result<ExitCode, CommandError> {
    if arguments.output == OutputFormat::Name && !command.is_list_command() {
        let message = "`-o name` is for lists: groups, keyservers, members and sa";
        return Err(CommandError::usage_error(message));
    }
    if let ClusterCommand::Evict(name) | ClusterCommand::Admit(name) = &mut command {
        name.parse_group().map_err(CommandError::usage_error)?;
    }
    let mut arguments = arguments.clone();
    let namespace = command.object_name().and_then(object_reference::take_namespace);
    if let ClusterCommand::Link(command) = command {
        arguments.operator_namespace = namespace.or(arguments.operator_namespace);
        return build_runtime()?.block_on(link::run(&arguments, command));
    }
    if namespace.is_some() {
        arguments.namespace = namespace;
        arguments.all_namespaces = false;
    }
    arguments.all_namespaces |=
        matches!(command, ClusterCommand::Report(_)) && arguments.namespace.is_none();
    with_session(&arguments, async |session| {
        match &command {
            ClusterCommand::Install(install) => return session.install(&arguments, install).await,
            ClusterCommand::Uninstall(args) => return session.uninstall(&arguments, args).await,
            _ => {}
        }
        if command.uses_current_namespace() {
            session.require_namespace().await?;
        }
        let elsewhere = match command.group_name() {
            Some(name) => session.follow_group_ref(name).await,
            None => None,
        };
        elsewhere.as_ref().unwrap_or(session).run(command).await
    })
}

pub(crate) fn explain(
    arguments: &ClusterArguments,
    packet: &PacketArgs,
) -> Result<ExitCode, CommandError> {
    with_session(arguments, async |session| session.explain(packet).await)
}

fn with_session(
    arguments: &ClusterArguments,
    command: impl AsyncFnOnce(&ClusterSession) -> Result<ExitCode, CommandError>,
) -> Result<ExitCode, CommandError> {
    let executor = build_runtime()?;
    executor.block_on(async {
        let session = ClusterSession {
            connection: Connection::open(arguments).await?,
            output: arguments.output,
        };
        let connection = &session.connection;
        match command(&session).await {
            Err(CommandError::Cluster(ClusterError::Api { source, .. }))
                if is_not_found(&source) && lacks_resource_definitions(connection).await =>
            {
                Err(ClusterError::NotInstalled(connection.server.clone()).into())
            }
            Err(CommandError::Cluster(error)) if error.is_forbidden() => {
                Err(ClusterError::Forbidden(error.into()).into())
            }
            Err(CommandError::Cluster(error)) => {
                Err(error.with_server_url(&connection.server).into())
            }
            result => result,
        }
    })
}

async fn lacks_resource_definitions(connection: &Connection) -> bool {
    let groups = connection.namespaced_api::<GetVpnGroup>();
    groups
        .list_metadata(&ListParams::default().limit(1))
        .await
        .is_err_and(|error| is_not_found(&error))
}

/// Asks on standard error, and fails unless the user agrees.
fn confirm(question: &str) -> Result<(), ClusterError> {
    runtime::print_error!("{question} [y/N]");
    let answer = std::io::stdin().lines().next().and_then(Result::ok);
    match answer.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ClusterError::Usage(
            "nothing was changed; in a script, confirm with --yes".to_owned(),
        )),
    }
}

impl ClusterSession {
    async fn run(&self, command: ClusterCommand) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        match command {
            ClusterCommand::Preflight { namespaces } => self.preflight(&namespaces).await,
            ClusterCommand::Install(_) | ClusterCommand::Uninstall(_) | ClusterCommand::Link(_) => {
                unreachable!("`run` handles it, with the global flags")
            }
            ClusterCommand::Protect(arguments) => self.protect(arguments).await,
            ClusterCommand::Unprotect { targets, now: true, .. } => self.release(targets).await,
            ClusterCommand::Unprotect { targets, force, .. } => {
                self.unprotect(targets, force).await
            }
            ClusterCommand::Migration { group, retry } => self.show_migration(group, retry).await,
            ClusterCommand::Exposure { if_strict } => self.show_exposure(if_strict).await,
            ClusterCommand::Edges => self.show_edges().await,
            ClusterCommand::Report(arguments) => self.write_report(&arguments).await,
            ClusterCommand::Status { group } => self.show_statuses(group).await,
            ClusterCommand::Groups { listing, array } => {
                self.list(ListKind::Groups { array }, listing).await
            }
            ClusterCommand::Keyservers(listing) => self.list(ListKind::KeyServers, listing).await,
            ClusterCommand::Members { listing, evicted } => {
                let list = if evicted { ListKind::Evicted } else { ListKind::Members };
                self.list(list, listing).await
            }
            ClusterCommand::Sa(listing) => self.list(ListKind::Keys, listing).await,
            ClusterCommand::Rekey { group, replace, key_encryption_key, dry_run } => {
                let request = RekeyRequest { replace, key_encryption_key };
                let (session, group) = self.resolve_group(group).await?;
                let servers = session.connect_to_key_servers(&group).await?;
                admin::rekey(&servers, &group, &request, dry_run).await
            }
            ClusterCommand::Evict(mut name) => {
                let (session, group) = self.resolve_group(name.group().cloned()).await?;
                let member = session.resolve_identity(name.member()).await;
                session.evict(&group, member).await
            }
            ClusterCommand::Admit(mut name) => {
                let (session, group) = self.resolve_group(name.group().cloned()).await?;
                let member = session.resolve_identity(name.member()).await;
                admin::readmit_member(
                    &session.connect_to_key_servers(&group).await?,
                    &group,
                    member,
                )
                .await
            }
            ClusterCommand::Recover { group, force } => {
                let (session, group) = self.resolve_group(group).await?;
                admin::recover(&session.connect_to_key_servers(&group).await?, force).await
            }
            ClusterCommand::Reregister { pod, group, fresh, dry_run } => match pod {
                Some(pod) => self.reregister_pod(&pod, fresh, dry_run).await,
                // Re-register the whole group if no pod is given. The argument parser then requires
                // `--group`.
                None => self.reregister_group(&group.unwrap_or_default(), dry_run).await,
            },
            ClusterCommand::EncryptStatus { pod } => self.show_encrypt_status(&pod).await,
            ClusterCommand::ConnectivityTest { group, members } => {
                let (session, group) = self.resolve_group(group).await?;
                session.run_connectivity_test(&group, members).await
            }
            ClusterCommand::Diagnose => self.diagnose().await,
            ClusterCommand::NetworkPolicies => self.print_network_policies().await,
            ClusterCommand::Opening { namespaces, group } => {
                self.print_opening(group, &namespaces).await
            }
            ClusterCommand::Sysdump { file } => self.write_support_bundle(&file).await,
            ClusterCommand::Logs(args) => self.show_logs(&args).await,
            ClusterCommand::Rsa(mut command) => {
                let (session, group) = self.resolve_group(command.group_name().cloned()).await?;
                session.run_signing_key_command(group, command).await
            }
            ClusterCommand::Member(MemberCommand::Add(args)) => self.add_host(args).await,
            ClusterCommand::Member(MemberCommand::Remove { name, now, timeout }) => {
                self.remove_host(&name, now, timeout).await
            }
            ClusterCommand::Member(MemberCommand::Config { name }) => {
                self.print_member_config(&name).await
            }
            ClusterCommand::Member(MemberCommand::Certificate { name, directory }) => {
                runtime::print_error!(
                    "warning: `member certificate` is deprecated; a host that joins with `member add` renews its own certificate"
                );
                let message =
                    certificate::request_or_renew_certificate(connection, &name, &directory)
                        .await?;
                try_println!("{message}");
                Ok(ExitCode::SUCCESS)
            }
        }
    }

    /// Fetches a group and connects to its key servers.
    pub(super) async fn connect_to_key_servers(
        &self,
        group: &str,
    ) -> Result<KeyServerClients, ClusterError> {
        let group = resources::get_group(&self.connection, group).await?;
        KeyServerClients::connect(&self.connection, &group).await
    }

    /// Returns the key server addresses that gateways and VMs use for registration. `owner` is the
    /// name of the group that owns the key servers.
    async fn registration_addresses(&self, owner: &str) -> Result<Vec<SocketAddr>, ClusterError> {
        let name = names::registration_service_name(owner);
        let service = self.connection.namespaced_api::<Service>().get(&name).await;
        let operation = format!("read the registration Service of {owner}");
        let service = service.map_err(ClusterError::wrap_api_error(operation))?;
        if gateway_config::external_ips(&service).is_empty() {
            runtime::print_error!(
                "note: Service {name} has no IP address outside of the cluster, so `keyServers` contains its cluster IP; set `spec.keyServers.service.type: LoadBalancer` in the group and regenerate the file once an IP is assigned, or enter an address that the machine can reach"
            );
        }
        Ok(gateway_config::key_server_addresses(&service))
    }

    async fn print_member_config(&self, name: &str) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let fallback_hint = "`kubectl get groupmembers -A` lists all GroupMembers";
        let member: GroupMember =
            object_reference::get_object(connection, "GroupMember", name, fallback_hint).await?;
        if member.spec.pod_selector.is_some() {
            return Err(CommandError::usage_error(format!(
                "cannot generate a configuration file: GroupMember `{name}` selects pods, whose members are configured automatically; for a gateway, create a GroupMember without `podSelector`"
            )));
        }
        if member.spec.host.is_some() {
            return Err(CommandError::usage_error(format!(
                "cannot generate a configuration file: host `{name}` gets its configuration from the operator"
            )));
        }
        if is_cross_namespace(&member) {
            return Err(CommandError::usage_error(format!(
                "cannot generate a configuration file: GroupMember `{name}` refers to a group in another namespace; for a gateway or VM, create the GroupMember in the group's namespace"
            )));
        }
        let group = &resources::get_group(connection, &member.spec.group_ref.name).await?;
        let host = key_server_owner_group_name(group);
        let addresses = match &group.spec.external_key_servers {
            Some(external) => external_key_servers(external, &member.spec),
            None => self.registration_addresses(&host).await?,
        };
        let mut warnings =
            operator_core::resources::group_member::warnings::collect_member_warnings(&member);
        warnings
            .extend(operator_core::resources::ignored_fields::in_configuration_file(&member.spec));
        if !member.spec.key_server_order.is_empty() && group.spec.external_key_servers.is_none() {
            warnings.push(
                "`keyServerOrder` has no effect, because the host registers through a Service"
                    .to_owned(),
            );
        }
        for warning in sorted_unique(warnings) {
            runtime::print_error!("note: {warning}");
        }
        for note in gateway_config::describe_omitted_settings(group) {
            runtime::print_error!("note: {note}");
        }
        let file = gateway_config::build_config(&member, group, &host, &addresses)
            .map_err(|error| ClusterError::Usage(format!("GroupMember `{name}`: {error}")))?;
        try_print!("{}", render_structured(self.output, &file));
        Ok(ExitCode::SUCCESS)
    }
}
