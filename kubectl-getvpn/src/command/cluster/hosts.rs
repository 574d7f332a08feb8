//! The commands `member add` and `member remove`, and `encrypt-status` for a host.

use std::process::ExitCode;
use std::time::Duration;

use crds::host::{JoinToken, single_address};
use crds::pod::{SERVER_NAME_FILE, TRUST_FILE};
use crds::text::to_single_line;
use crds::v1alpha1::{GroupMember, MemberDirection, Preset};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use operator_core::objects::conditions::{
    CONDITION_MIGRATED, CONDITION_READY, CONDITION_STALLED, find_condition,
};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use runtime::clock;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::ClusterSession;
use super::protect::progress::{check_condition, fetch_current_status, wait_until_or_advise};
use crate::cli::AddHostArgs;
use crate::cluster::addresses::namespaced_name;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::hosts::{ExternalEndpoint, find_host};
use crate::cluster::installation::Installation;
use crate::cluster::object_reference::take_namespace;
use crate::cluster::permissions::{Permissions, Scope};
use crate::cluster::pod_networks::PodNetworks;
use crate::cluster::resources;
use crate::cluster::table::{format_value, render_section, render_structured};
use crate::command::rekey_progress::POLL_INTERVAL;
use crate::command::{CommandError, exit_code_for_checks};
use crate::private_file;

const ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(60);

impl ClusterSession {
    pub(super) async fn add_host(&self, args: AddHostArgs) -> Result<ExitCode, CommandError> {
        let (namespace, group) = match &args.group {
            Some(group) => (group.namespace.clone(), group.name.clone()),
            None => match self.default_group().await {
                Err(ClusterError::Usage(_)) => {
                    let everywhere = Self {
                        connection: self.connection.with_all_namespaces(),
                        output: self.output,
                    };
                    everywhere.default_group().await.map_err(|error| {
                        ClusterError::Usage(format!("{error} (--group NAMESPACE/NAME)"))
                    })?
                }
                found => found?,
            },
        };
        let connection = &self.connection.with_namespace(&namespace);
        let name = &args.name;
        resources::get_group(connection, &group).await?;
        let mut endpoint =
            ExternalEndpoint::read(&Installation::find(connection).await?.namespaced).await?;
        let operator = if args.operator.is_empty() {
            endpoint.addresses(connection).await?
        } else {
            args.operator.clone()
        };
        if let Some(path) = &args.token_file {
            // The token is lost otherwise, and it may have evicted a host by then.
            private_file::check_replaceable(path)
                .map_err(ClusterError::wrap_io_error("write", path))?;
        }
        let secret = hex::encode(runtime::entropy::bytes::<32>());
        let expiry = Time(Timestamp::UNIX_EPOCH + clock::since_epoch() + args.valid_for);
        let token =
            json!({ "sha256": runtime::tls::fingerprint(secret.as_bytes()), "expiryTime": expiry });
        let member = self.write_host(connection, &args, &group, token).await?;
        let token = JoinToken {
            host: host::current_name(&member).ok_or_else(|| {
                CommandError::usage_error(format!(
                    "GroupMember `{name}` has no `spec.host`; upgrade the CRDs"
                ))
            })?,
            addresses: args.address.iter().filter_map(single_address).collect(),
            is_gateway: args.address.iter().any(|network| single_address(network).is_none()),
            interfaces: member.spec.interfaces,
            operator,
            server_name: endpoint.files.remove(SERVER_NAME_FILE).unwrap_or_default(),
            ca_bundle: endpoint.files.remove(TRUST_FILE).unwrap_or_default(),
            secret,
        };
        let text = Zeroizing::new(serde_json::to_string(&token).expect("all keys are strings"));
        drop(Zeroizing::new(token.secret));
        match &args.token_file {
            Some(path) => private_file::replace_file(path, text.as_bytes())
                .map_err(ClusterError::wrap_io_error("write", path))?,
            None => try_println!("{}", *text),
        }
        runtime::print_error!(
            "Until {:.0}, one host can join group {namespace}/{group} as `{name}` with this token.",
            expiry.0
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Creates, updates or prints the GroupMember.
    async fn write_host(
        &self,
        connection: &Connection,
        args: &AddHostArgs,
        group: &str,
        token: Value,
    ) -> Result<GroupMember, CommandError> {
        let api = connection.namespaced_api::<GroupMember>();
        let name = &args.name;
        let operation = format!("write GroupMember {name}");
        let failed = || ClusterError::wrap_api_error(&operation);
        let mut spec =
            json!({ "groupRef": { "name": group }, "host": { "addresses": args.address } });
        if !args.interface.is_empty() {
            spec["interfaces"] = json!(args.interface);
        }
        if !args.pod_networks.is_empty() {
            spec["host"]["podNetworks"] = json!(args.pod_networks);
        }
        if let Some(existing) = api.get_opt(name).await.map_err(failed())?.filter(|_| !args.dry_run)
        {
            check_replaceable(&existing, args.replace)?;
            // An interrupted `member remove` leaves this, and the new host would send plaintext.
            if existing.spec.direction == MemberDirection::InboundOnly {
                spec["direction"] = json!(MemberDirection::Inherit);
            }
            let write = async |spec: Value| {
                let patch = json!({ "spec": spec });
                connection.merge_patch(&api, name, patch, &operation).await
            };
            write(spec).await.map_err(ClusterError::into_refusal)?;
            // The operator keeps the addresses that it has accepted, so a refused spec does no harm.
            if let Err(error) = wait_until_accepted(connection, name).await {
                write(json!(existing.spec)).await?;
                return Err(error);
            }
            // The token comes last, because it evicts the host that has joined.
            write(json!({ "host": { "token": token } })).await?;
            wait_until_accepted(connection, name).await?;
            return Ok(api.get(name).await.map_err(failed())?);
        }
        if args.pod_networks.is_empty() {
            let found =
                PodNetworks::find(&Installation::find(connection).await?.namespaced).await?;
            runtime::print_error!("note: {}", found.describe());
            spec["host"]["podNetworks"] = json!(found.networks);
        }
        spec["host"]["token"] = token;
        spec["failClosed"] = json!({
            "allowClear": [{ "name": "ssh", "protocol": "TCP", "sourcePorts": ["22"] }],
            "presets": [Preset::RegistrationTransit, Preset::RoutingProtocols, Preset::NetworkTime],
        });
        let manifest = json!({
            "apiVersion": "getvpn.dev/v1alpha1",
            "kind": "GroupMember",
            "metadata": { "name": name, "namespace": connection.namespace },
            "spec": spec,
        });
        let member = serde_json::from_value(manifest.clone()).expect("all required fields are set");
        if args.dry_run {
            try_print!("{}", render_structured(self.output, &manifest));
            return Ok(member);
        }
        let mut permissions = Permissions::default();
        permissions.add::<GroupMember>(&["create"], &Scope::namespace(&connection.namespace));
        permissions.add::<GroupMember>(&["delete"], &Scope::object(&connection.namespace, name));
        permissions.check(connection, "member add").await?;
        let created = api.create(&connection.post_params(), &member).await;
        let created = created.map_err(failed())?;
        if let Err(error) = wait_until_accepted(connection, name).await {
            connection.delete(&api, name, &operation).await?;
            return Err(error);
        }
        Ok(created)
    }

    pub(super) async fn remove_host(
        &self,
        reference: &str,
        now: bool,
        timeout: Duration,
    ) -> Result<ExitCode, CommandError> {
        let mut name = reference.to_owned();
        let namespace = take_namespace(&mut name);
        let name = name.as_str();
        let member = find_host(&self.connection, namespace.as_deref(), name).await?.ok_or_else(|| {
            CommandError::usage_error(format!("there is no host `{reference}` that `member add` added; `kubectl get groupmembers -A` lists all GroupMembers"))
        })?;
        let connection = self.connection.with_namespace(&member.namespace().unwrap_or_default());
        let api = connection.namespaced_api::<GroupMember>();
        let deadline = clock::now() + timeout;
        let has_steps =
            !now && host::is_on_roster(&member) && host::current_name(&member).is_some();
        let scope = Scope::object(&connection.namespace, name);
        let mut permissions = Permissions::default();
        permissions.add::<GroupMember>(&["delete", "get"], &scope);
        if has_steps {
            permissions.add::<GroupMember>(&["patch"], &scope);
        }
        permissions.check(&connection, "member remove").await?;
        let operation = format!("delete GroupMember {name}");
        let tried = connection.dry_run().delete(&api, name, &operation).await;
        tried.map_err(ClusterError::into_refusal)?;
        if has_steps {
            let patch = json!({ "spec": { "direction": MemberDirection::InboundOnly } });
            let operation = "change the GroupMember's `direction`";
            connection.merge_patch(&api, name, patch, operation).await?;
            let has_stepped_down = async || {
                let status = fetch_current_status::<GroupMember>(&connection, name).await?;
                Ok(match status {
                    Some(status) if status.migration.is_none() => Ok(()),
                    status => {
                        check_condition(&status.unwrap_or_default().conditions, CONDITION_MIGRATED)
                    }
                })
            };
            let advice = "If the host is gone, add --now; this command is safe to rerun";
            if !wait_until_or_advise(
                &format!("migration of {name}"),
                deadline,
                advice,
                has_stepped_down,
            )
            .await?
            {
                return Ok(exit_code_for_checks(false));
            }
        }
        connection.delete(&api, name, &operation).await?;
        let is_gone = async || {
            let left = api.get_opt(name).await.map_err(ClusterError::wrap_api_error(&operation))?;
            Ok(left
                .map_or(Ok(()), |_| Err("waiting for the operator and the key servers".to_owned())))
        };
        let advice = "The host has the group's keys until then; run `kubectl getvpn diagnose`";
        let is_done =
            wait_until_or_advise(&format!("eviction of {name}"), deadline, advice, is_gone).await?;
        if now {
            try_println!(
                "The host keeps its firewall rules until you run `gm-sidecar leave` there."
            );
        }
        Ok(exit_code_for_checks(is_done))
    }

    pub(super) fn show_host_status(&self, member: &GroupMember) -> Result<ExitCode, CommandError> {
        if self.output.is_structured() {
            try_print!("{}", render_structured(self.output, &member.status));
            return Ok(ExitCode::SUCCESS);
        }
        let status = member.status.clone().unwrap_or_default();
        let ready = find_condition(&status.conditions, CONDITION_READY);
        let is_ready = ready.is_some_and(|ready| ready.status == "True");
        let host = status.host.as_ref();
        let lines = [
            ("Group", GroupKey::from_member(member).to_string()),
            ("Ready", format!("{is_ready}: {}", format_value(&ready.map(|ready| &ready.message)))),
            (
                "Addresses",
                host::networks(member)
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join(", "),
            ),
            ("Step", format_value(&member.migration().map(|migration| migration.step))),
            ("Joined", format_value(&host.map(|host| &host.join_time))),
            ("Version", format_value(&host.map(|host| &host.version))),
        ];
        try_println!("{}", render_section(&format!("Host {}", namespaced_name(member)), &lines));
        try_println!("`gm-sidecar status` on the host shows its keys and packet counts.");
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the identity of the host `name`, or `name` itself if there is no such host.
    pub(super) async fn resolve_identity(&self, name: String) -> String {
        let member = self.connection.namespaced_api::<GroupMember>().get(&name).await.ok();
        member
            .as_ref()
            .and_then(host::current_name)
            .map_or(name, |it| format!("FQDN:{}", it.identity()))
    }
}

fn check_replaceable(existing: &GroupMember, replace: bool) -> Result<(), CommandError> {
    let problem = match existing.spec.host {
        None => "exists, and was not created by `member add`; delete it, or choose another name",
        Some(_) if existing.metadata.deletion_timestamp.is_some() => {
            "is being deleted; try again later"
        }
        Some(_) if host::is_token_used(existing) && !replace => {
            "has a host that has joined; change it with `kubectl edit`, or evict that host with --replace"
        }
        Some(_) => return Ok(()),
    };
    Err(CommandError::usage_error(format!("GroupMember {} {problem}", namespaced_name(existing))))
}

async fn wait_until_accepted(connection: &Connection, name: &str) -> Result<(), CommandError> {
    let deadline = clock::now() + ACCEPTANCE_TIMEOUT;
    while clock::now() < deadline {
        let status = fetch_current_status::<GroupMember>(connection, name).await?;
        let status = status.unwrap_or_default();
        // A migration that was rolled back is stalled too.
        let is_rolled_back =
            status.migration.is_some_and(|migration| migration.last_handled_retry.is_some());
        let stalled = find_condition(&status.conditions, CONDITION_STALLED);
        if let Some(rejection) = stalled.filter(|_| !is_rolled_back) {
            return Err(CommandError::usage_error(to_single_line(&rejection.message)));
        }
        if status.host.is_some() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(CommandError::usage_error(format!(
        "the operator has not accepted GroupMember `{name}`; run `kubectl getvpn diagnose -n {}`",
        connection.namespace
    )))
}
