//! The `install` command: runs `preflight`, and then Helm with the values that suit the cluster.

mod protect_all;

use std::process::ExitCode;

use crds::node_member::ROLE;
use crds::v1alpha1::{GetVpnGroup, Keying};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, Pod, Secret};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch};
use kube::{Api, ResourceExt};
use operator_core::objects::labels::{APP_NAME, POD_SECURITY_ENFORCE_LABEL, ROLE_LABEL};
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_member::pods::is_ready;
use serde_json::{Value, json};

use super::ClusterSession;
use crate::cli::InstallArgs;
use crate::cluster::arguments::ClusterArguments;
use crate::cluster::connection::Connection;
use crate::cluster::diagnosis_context::fetch_latest_event_message;
use crate::cluster::error::{ClusterError, is_forbidden, is_not_found};
use crate::cluster::helm::{DEFAULT_RELEASE, Helm, RELEASE_ANNOTATION};
use crate::cluster::installation::{Installation, OPERATOR_NAME};
use crate::cluster::permissions::{Permissions, Scope};
use crate::cluster::preflight::{self, Report};
use crate::cluster::protect_preflight::Placement;
use crate::cluster::table::{OutputFormat, render_structured};
use crate::command::{CommandError, exit_code_for_checks};

/// The URL of the chart that was published together with this program.
const PUBLISHED_CHART: Option<&str> = option_env!("GETVPN_PUBLISHED_CHART");

impl ClusterSession {
    pub(super) async fn install(
        &self,
        cluster: &ClusterArguments,
        arguments: &InstallArgs,
    ) -> Result<ExitCode, CommandError> {
        let chart = arguments.chart.as_deref().or(PUBLISHED_CHART);
        if chart.is_none() && !arguments.dry_run {
            return Err(CommandError::usage_error(
                "this plugin was built from source, so it has no published chart; pass --chart, or run `xtask/install` in the repository",
            ));
        }
        let mut connection = self.connection.clone();
        connection.operator_namespace = connection.operator_namespace.or(cluster.namespace.clone());
        let system = Installation::find(&connection).await?.namespaced;
        let helm = Helm::new(cluster, &system.namespace);
        let release = find_release(&system).await?;
        let existing = helm.read_values(&release)?;

        let mut report = preflight::check(&self.read_cluster_state(&[]).await?);
        let is_new = existing.is_none();
        if arguments.protect_all && arguments.placement == Some(Placement::Sidecar) {
            return Err(CommandError::usage_error(
                "--protect-all needs node agents; leave out `--placement sidecar`",
            ));
        }
        let placement = arguments.placement.or(arguments.protect_all.then_some(Placement::Node));
        let mut values = choose_values(&mut report, existing, placement)?;
        if is_new {
            values["defaultKeying"] = json!(Keying::Pairs);
            values["groupNamespaces"] = json!(list_group_namespaces(&system).await?);
        }
        runtime::print_error!("{report}");
        if !report.passed {
            return Ok(exit_code_for_checks(false));
        }
        if arguments.protect_all {
            protect_all::add_values(&system, &arguments.except, &mut values).await?;
        }
        let Some(chart) = chart.filter(|_| !arguments.dry_run) else {
            let format = Some(self.output).filter(|format| format.is_structured());
            try_print!("{}", render_structured(format.unwrap_or(OutputFormat::Yaml), &values));
            return Ok(ExitCode::SUCCESS);
        };

        let timeout = format!("--timeout={}s", arguments.timeout.as_secs());
        let mut flags = Vec::from_iter(
            [&release, chart, "--create-namespace", "--wait", &timeout].map(str::to_owned),
        );
        flags.extend(arguments.helm_arguments.iter().cloned());
        if helm.restore_if_uninstalling(&release)? {
            try_println!("Release {release} was being removed, and has been rolled back first.");
        }
        // The namespace's label admits privileged pods, so it waits until nothing else can refuse.
        let Some(objects) = helm.render(&values, &flags)? else {
            runtime::print_error!("Nothing was changed.");
            return Ok(ExitCode::FAILURE);
        };
        let has_agents = values["nodeAgent"]["enabled"] == true;
        let checked = check_writes(&system, &objects, has_agents).await;
        checked.map_err(ClusterError::into_refusal)?;
        if has_agents {
            set_pod_security(&system, Some("privileged")).await?;
        }
        if !helm.upgrade(&values, &flags)? {
            describe_unready_pods(&system).await?;
            return Ok(ExitCode::FAILURE);
        }
        try_println!("getvpn is installed in namespace {}.", system.namespace);
        if arguments.protect_all {
            try_println!(
                "The operator now encrypts the namespaces. `kubectl getvpn migration -A` shows the progress."
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the name of the Helm release that has the operator, or the name for a new one.
async fn find_release(system: &Connection) -> Result<String, CommandError> {
    let found = system.namespaced_api::<Deployment>().get_opt(OPERATOR_NAME).await;
    let Some(operator) = found.map_err(ClusterError::wrap_api_error("find the operator"))? else {
        return Ok(DEFAULT_RELEASE.to_owned());
    };
    let chart = operator.labels().get("helm.sh/chart");
    match operator.annotations().get(RELEASE_ANNOTATION) {
        Some(release) if chart.is_some() => Ok(release.clone()),
        _ => Err(CommandError::usage_error(format!(
            "getvpn in namespace `{}` is not a Helm release; upgrade it with the tool that installed it",
            system.namespace
        ))),
    }
}

/// Returns the operator's namespace, and those of the groups that an earlier installation has left.
async fn list_group_namespaces(system: &Connection) -> Result<Vec<String>, ClusterError> {
    let groups = Api::<GetVpnGroup>::all(system.client.clone());
    let groups = match groups.list_metadata(&ListParams::default()).await {
        Err(error) if is_not_found(&error) => Vec::new(),
        listed => listed.map_err(ClusterError::wrap_api_error("list GetVpnGroups"))?.items,
    };
    let namespaces = groups.iter().filter_map(ResourceExt::namespace);
    Ok(sorted_unique(namespaces.chain([system.namespace.clone()])))
}

/// Returns the values for Helm, and makes `report` describe them.
///
/// An `existing` release gets no value that the user did not ask for. With node agents, for
/// example, `protect` would choose another placement than before.
fn choose_values(
    report: &mut Report,
    existing: Option<Value>,
    placement: Option<Placement>,
) -> Result<Value, CommandError> {
    if placement == Some(Placement::Node) && report.agents_unsupported {
        return Err(CommandError::usage_error(
            "node agents do not work in this cluster; `kubectl getvpn preflight` says why",
        ));
    }
    let by_default = existing.is_none() && !report.agents_unsupported;
    let adds_agents = placement.map_or(by_default, |placement| placement == Placement::Node);
    let is_new = existing.is_none();
    report.plan_installation(adds_agents);
    let mut values = existing.filter(Value::is_object).unwrap_or(json!({}));
    for (key, value) in &report.helm_values {
        let is_for_agents = key.starts_with("nodeAgent.") || *key == "platform";
        if is_new || (adds_agents && is_for_agents) {
            let field = key.split('.').fold(&mut values, |parent, name| &mut parent[name]);
            if field.is_null() {
                *field = json!(value);
            }
        }
    }
    if is_new || placement.is_some() {
        values["nodeAgent"]["enabled"] = json!(adds_agents);
    }
    Ok(values)
}

/// Fails if the user may not write `objects`, or if an admission policy forbids one.
async fn check_writes(
    system: &Connection,
    objects: &[DynamicObject],
    has_agents: bool,
) -> Result<(), ClusterError> {
    let mut permissions = Permissions::default();
    // Helm stores its releases in Secrets.
    permissions.add::<Secret>(&["create", "update"], &Scope::namespace(&system.namespace));
    let mut writes = Vec::new();
    for object in objects {
        let Some(Ok(kind)) = object.types.as_ref().map(GroupVersionKind::try_from) else {
            continue;
        };
        let resource = ApiResource::from_gvk(&kind);
        let client = system.client.clone();
        let (api, scope) = match &object.metadata.namespace {
            Some(name) => (Api::namespaced_with(client, name, &resource), Scope::namespace(name)),
            None => (Api::<DynamicObject>::all_with(client, &resource), Scope::cluster()),
        };
        // The chart's `extraObjects` may leave their namespace to Helm.
        if object.labels().get(APP_NAME.0).map(String::as_str) == Some(APP_NAME.1) {
            permissions.add_resource(&resource, &["create", "get", "patch"], &scope);
            writes.push((api, kind.kind, object));
        }
    }
    permissions.check(system, "install").await?;
    let dry_run = system.dry_run();
    if has_agents {
        set_pod_security(&dry_run, Some("privileged")).await?;
    }
    for (api, kind, object) in writes {
        let name = object.name_any();
        let parameters = dry_run.apply_params().force();
        // Other errors come from what does not exist yet, such as the namespace.
        if let Err(error) = api.patch(&name, &parameters, &Patch::Apply(object)).await
            && is_forbidden(&error)
        {
            return Err(ClusterError::wrap_api_error(format!("apply {kind} {name}"))(error));
        }
    }
    Ok(())
}

/// Creates or labels the operator's namespace. `None` removes the label, unless someone else has set
/// it too.
pub(super) async fn set_pod_security(
    system: &Connection,
    level: Option<&str>,
) -> Result<(), ClusterError> {
    let mut namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": system.namespace } });
    if let Some(level) = level {
        namespace["metadata"]["labels"] = json!({ POD_SECURITY_ENFORCE_LABEL: level });
    }
    let namespaces = Api::<Namespace>::all(system.client.clone());
    // Without `force`, another level that an administrator has set is a conflict.
    let applied =
        namespaces.patch(&system.namespace, &system.apply_params(), &Patch::Apply(namespace)).await;
    applied
        .map(drop)
        .map_err(ClusterError::wrap_api_error(format!(
            "change the label `{POD_SECURITY_ENFORCE_LABEL}` of namespace {}, which must be `privileged` for node agents",
            system.namespace
        )))
}

async fn describe_unready_pods(system: &Connection) -> Result<(), ClusterError> {
    let pods: Vec<Pod> = system.list(Some("app.kubernetes.io/name=getvpn"), "list pods").await?;
    let unready: Vec<_> = pods.iter().filter(|pod| !is_ready(pod)).collect();
    for pod in unready.iter().take(5) {
        let name = pod.name_any();
        let event =
            fetch_latest_event_message(system, &format!("involvedObject.name={name}")).await;
        runtime::print_error!("pod {name} is not ready: {}", event.unwrap_or_default());
    }
    if unready.iter().any(|pod| pod.labels().get(ROLE_LABEL).is_some_and(|role| role == ROLE)) {
        runtime::print_error!(
            "If node agents cannot run on these nodes, add `--placement sidecar`."
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(
        agents_unsupported: bool,
        existing: Option<Value>,
        placement: Option<Placement>,
    ) -> Option<Value> {
        let mut report = Report::default();
        report.agents_unsupported = agents_unsupported;
        report.helm_values.extend([
            ("groupMember.seLinuxType", "spc_t".to_owned()),
            ("nodeAgent.networkPlugins", "/bin".to_owned()),
        ]);
        choose_values(&mut report, existing, placement).ok()
    }

    #[test]
    fn a_new_release_gets_node_agents_where_they_work() {
        for (unsupported, placement, expected) in [
            (false, None, Some(true)),
            (true, None, Some(false)),
            (false, Some(Placement::Sidecar), Some(false)),
            (true, Some(Placement::Node), None),
        ] {
            let expected = expected.map(|enabled| {
                json!({
                    "groupMember": { "seLinuxType": "spc_t" },
                    "nodeAgent": { "enabled": enabled, "networkPlugins": "/bin" },
                })
            });
            assert_eq!(choose(unsupported, None, placement), expected);
        }
    }

    #[test]
    fn an_existing_release_keeps_its_values() {
        let own =
            json!({ "operator": { "replicas": 3 }, "nodeAgent": { "networkPlugins": "/own" } });
        assert_eq!(choose(false, Some(own.clone()), None), Some(own.clone()));
        assert_eq!(choose(false, Some(Value::Null), None), Some(json!({})));
        let mut with_agents = own.clone();
        with_agents["nodeAgent"]["enabled"] = json!(true);
        assert_eq!(choose(false, Some(own), Some(Placement::Node)), Some(with_agents));
    }
}
