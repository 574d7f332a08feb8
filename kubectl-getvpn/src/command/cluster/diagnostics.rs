//! The `diagnose` and `sysdump` commands.

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use crds::member_report::Report;
use crds::v1alpha1::{GetVpnGroup, GroupMember, Problem, SecurityAssociation};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use operator_core::health;
use operator_core::objects::labels::{ROLE_KEY_SERVER, ROLE_LABEL, ROLE_MEMBER};
use operator_core::objects::list_utils::{counted, sorted_unique};
use operator_core::resources::group_member::pods::is_finished_or_terminating;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ClusterSession;
use super::logs::build_log_tail_params;
use crate::cluster::connection::Connection;
use crate::cluster::coverage::read_coverage;
use crate::cluster::diagnosis::{self, NamespaceSnapshot, Resource, diagnose, has_drops};
use crate::cluster::error::{ClusterError, describe_api_error};
use crate::cluster::installation::Installation;
use crate::cluster::support_bundle::{
    OPERATOR_SELECTOR, SupportBundleWriter, getvpn_container_name,
};
use crate::cluster::table::{Column, render};
use crate::cluster::{addresses, diagnosis_context, member, resources};
use crate::command::{CommandError, exit_code_for_checks};
use crate::private_file;

const FINDING_COLUMNS: &[Column] = &[
    Column::new("SEVERITY", "/severity"),
    Column::new("OBJECT", "/object"),
    Column::new("REASON", "/reason"),
    Column::new("MESSAGE", "/message"),
    Column::new("REMEDY", "/remedy"),
];
/// Number of log lines per pod in a support bundle.
const SUPPORT_BUNDLE_LOG_LINES: i64 = 2000;
/// Time between the two queries of a member that has dropped packets. A member reads its firewall's
/// counters every five seconds.
const DROP_SAMPLE_INTERVAL: Duration = Duration::from_secs(6);
/// Time for which a node's members may not respond while its agent is replaced.
const HANDOVER_TIME: Duration = Duration::from_secs(8);

/// Diagnostic snapshots, keyed by namespace.
type SnapshotsByNamespace = BTreeMap<String, NamespaceSnapshot>;

/// What the user lacks the permission to check.
#[derive(Default)]
struct Skipped {
    groups: usize,
    members: usize,
    operator: bool,
    namespaces: Vec<String>,
}

impl Skipped {
    fn print_notes(&self) {
        if self.groups > 0 {
            runtime::print_error!(
                "note: the key servers of {} were not queried: this requires permission to `get` the Secrets GROUP-admin and to `create` pods/portforward",
                counted(self.groups, "group", "groups")
            );
        }
        if self.members > 0 {
            runtime::print_error!(
                "note: {} not queried: this requires permission to `create` pods/exec and pods/portforward",
                counted(self.members, "member was", "members were")
            );
        }
        if self.operator {
            runtime::print_error!(
                "note: cannot check whether an operator manages these namespaces: this requires permission to `list` pods or leases in the operator's namespace"
            );
        }
    }
}

/// Says that nothing is wrong, and what that covers.
fn describe_checks(facts: &SnapshotsByNamespace, skipped: &Skipped) -> String {
    let count = |part: fn(&NamespaceSnapshot) -> usize| facts.values().map(part).sum::<usize>();
    let resources = count(|facts| facts.resources.len());
    if resources == 0 {
        return "no namespace is protected; `kubectl getvpn protect` encrypts one".to_owned();
    }
    let summary = format!(
        "nothing is wrong: {}, {}, {} checked",
        counted(resources, "resource", "resources"),
        counted(count(|facts| facts.pods.len()), "pod", "pods"),
        counted(count(|facts| facts.members.len()), "member", "members")
    );
    let mut checked =
        vec!["the status of the resources", "the paths between members that are in use"];
    let mut unchecked = vec![
        "idle paths, which `connectivity-test` probes".to_owned(),
        "paths that began to fail in the last minute or so".to_owned(),
    ];
    for (is_checked, part) in [
        (!skipped.operator, "the operator"),
        (skipped.groups == 0 && count(|facts| facts.key_servers.len()) > 0, "the key servers"),
        (skipped.members == 0, "the members' keys and drops"),
    ] {
        if is_checked { checked.push(part) } else { unchecked.push(part.to_owned()) }
    }
    unchecked.extend(skipped.namespaces.iter().map(|name| format!("namespace {name}")));
    format!("{summary}\n  checked: {}\n  not checked: {}", checked.join("; "), unchecked.join("; "))
}

impl ClusterSession {
    pub(super) async fn diagnose(&self) -> Result<ExitCode, CommandError> {
        let mut skipped = Skipped::default();
        let facts = self.collect_related_snapshots(&mut skipped).await?;
        let mut findings = diagnose_all_namespaces(&facts);
        for (namespace, finding) in &mut findings {
            let connection = self.connection.with_namespace(namespace);
            finding.message =
                addresses::replace_ips_with_pod_names(&connection, &finding.message).await;
        }
        skipped.print_notes();
        if self.output.is_table() {
            for (namespace, finding) in &findings {
                let is_elsewhere =
                    self.connection.all_namespaces || *namespace != self.connection.namespace;
                let is_namespaced =
                    !["Namespace/", "Node/"].iter().any(|kind| finding.object.starts_with(kind));
                let location = if is_elsewhere && is_namespaced {
                    format!(" in namespace {namespace}")
                } else {
                    String::new()
                };
                try_println!(
                    "{:?}  {}{location}  {}\n  {}\n  what to do: {}",
                    finding.severity,
                    finding.object,
                    finding.reason,
                    diagnosis::describe(finding),
                    finding.remedy
                );
            }
            if !findings.iter().any(|(_, finding)| diagnosis::prevents_all_clear(finding)) {
                try_println!("{}", describe_checks(&facts, &skipped));
            }
        } else {
            try_print!(
                "{}",
                render(self.output, &convert_findings_to_rows(&findings), FINDING_COLUMNS)
            );
        }
        Ok(exit_code_for_checks(!findings.iter().any(|(_, finding)| finding.needs_attention())))
    }

    /// Collects a diagnostic snapshot of each selected namespace and of its related namespaces. Two
    /// namespaces are related if one uses a group that is defined in the other, or is about to.
    async fn collect_related_snapshots(
        &self,
        skipped: &mut Skipped,
    ) -> Result<SnapshotsByNamespace, ClusterError> {
        let mut snapshots = self.collect_snapshots(skipped).await?;
        let objects = snapshots.values().flat_map(|snapshot| &snapshot.resources);
        let referenced = objects.clone().flat_map(Resource::referenced_namespaces);
        let mut related: Vec<String> = referenced.map(str::to_owned).collect();
        // `protect` creates a namespace's GroupMember only once the group is ready.
        if !self.connection.all_namespaces && objects.clone().all(|it| it.as_member().is_none()) {
            related.extend(
                diagnosis_context::find_namespaces_of_allowing_groups(&self.connection).await,
            );
            // The default group reports why a covered namespace has not joined it.
            let coverage = read_coverage(&self.connection).await?;
            if coverage.covers(&self.connection.namespace) {
                related.push(coverage.operator_namespace);
            }
        }
        related.retain(|it| !snapshots.contains_key(it));
        for namespace in sorted_unique(related) {
            let session = self.in_namespace(&namespace);
            match session.collect_snapshots(skipped).await {
                Err(error) if error.is_forbidden() => {
                    runtime::print_error!("note: skipping namespace {namespace}: {error}");
                    skipped.namespaces.push(namespace);
                }
                snapshot => snapshots.extend(snapshot?),
            }
        }
        self.collect_later_reports(&mut snapshots).await;
        let reports = snapshots.values_mut().flat_map(|snapshot| {
            let first = snapshot.members.iter_mut().map(|(_, report)| report);
            first.chain(snapshot.later_reports.values_mut())
        });
        addresses::resolve_dropped_packet_sources(&self.connection, reports).await;
        if !self.connection.all_namespaces {
            snapshots.entry(self.connection.namespace.clone()).or_default().is_requested = true;
        }
        diagnosis_context::record_agents(&self.connection, &mut snapshots).await?;
        Ok(snapshots)
    }

    /// Queries the members that have dropped packets again, to see whether they still do.
    async fn collect_later_reports(&self, snapshots: &mut SnapshotsByNamespace) {
        let due = Instant::now() + DROP_SAMPLE_INTERVAL;
        for (namespace, snapshot) in snapshots {
            let connection = self.connection.with_namespace(namespace);
            for (pod, report) in &snapshot.members {
                if Report::deserialize(report).is_ok_and(|it| has_drops(&it)) {
                    tokio::time::sleep_until(due).await;
                    // Ignore an error. The drops in the first report then count as current.
                    if let Ok(later) = member::fetch_status_report(&connection, pod).await {
                        snapshot.later_reports.insert(pod.clone(), later);
                    }
                }
            }
        }
    }

    /// Collects a diagnostic snapshot of each selected namespace.
    async fn collect_snapshots(
        &self,
        skipped: &mut Skipped,
    ) -> Result<SnapshotsByNamespace, ClusterError> {
        let connection = &self.connection;
        let mut snapshots = SnapshotsByNamespace::new();
        // The lists below are read at about this time, but querying all members can take minutes.
        let now = diagnosis::unix_now();
        let namespace = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut groups = Vec::new();
        for object in self.list_resources().await? {
            groups.extend(object.as_group().cloned());
            let snapshot = snapshots.entry(object.namespace().to_owned());
            snapshot.or_default().resources.push(object);
        }
        for row in resources::fetch_key_server_rows_for_groups(connection, groups).await {
            skipped.groups += usize::from(row["forbidden"] == true);
            let snapshot = snapshots.entry(namespace(&row["namespace"]));
            snapshot.or_default().key_servers.push(row);
        }
        let mut unready_nodes = diagnosis_context::list_unready_nodes(connection).await?;
        let mut first_failures = BTreeMap::new();
        let selector = format!("{ROLE_LABEL} in ({ROLE_KEY_SERVER}, {ROLE_MEMBER})");
        for pod in connection.list::<Pod>(Some(&selector), "list pods").await? {
            let name = pod.name_any();
            let pod_namespace = pod.namespace().unwrap_or_default();
            let snapshot = snapshots.entry(pod_namespace.clone()).or_default();
            let node = pod.spec.as_ref().and_then(|it| it.node_name.as_ref());
            // Query only running members on ready nodes. A stopped member is diagnosed from its
            // container status instead, and a query to a dead node only times out.
            if let Some(node) = node.filter(|it| unready_nodes.contains(*it)) {
                snapshot.unready_nodes.insert(node.clone());
            } else if member::has_running_member(&pod) {
                let first_failure = first_failures.entry(node.cloned()).or_default();
                match query_member(&connection.with_namespace(&pod_namespace), &name, first_failure)
                    .await
                {
                    Ok(state) => snapshot.members.push((name, state)),
                    Err(error) if error.is_forbidden() => skipped.members += 1,
                    Err(_) if has_ended(connection, &pod).await => {}
                    Err(error) => {
                        snapshot.unreachable_members.push((name, error.to_string()));
                        // Otherwise each pod of a node that has just died would time out.
                        unready_nodes = diagnosis_context::list_unready_nodes(connection).await?;
                    }
                }
            }
            snapshot.pods.push(pod);
        }
        if !connection.all_namespaces {
            snapshots.entry(connection.namespace.clone()).or_default();
        }
        diagnosis_context::record_namespace_labels(connection, &mut snapshots).await;
        skipped.operator |=
            !diagnosis_context::collect_pod_and_operator_state(connection, &mut snapshots).await?;
        for (name, snapshot) in &mut snapshots {
            snapshot.name.clone_from(name);
            snapshot.now = now;
        }
        Ok(snapshots)
    }

    /// Lists getvpn's custom resources as `DynamicObject`s. With typed lists, one invalid object
    /// would fail the whole request.
    async fn list_resources(&self) -> Result<Vec<Resource>, ClusterError> {
        let connection = &self.connection;
        let mut resources = Vec::new();
        for kind in [
            ApiResource::erase::<GetVpnGroup>(&()),
            ApiResource::erase::<SecurityAssociation>(&()),
            ApiResource::erase::<GroupMember>(&()),
        ] {
            let api: Api<DynamicObject> = if connection.all_namespaces {
                Api::all_with(connection.client.clone(), &kind)
            } else {
                Api::namespaced_with(connection.client.clone(), &connection.namespace, &kind)
            };
            let list = api
                .list(&ListParams::default())
                .await
                .map_err(ClusterError::wrap_api_error("list resources"))?;
            resources.extend(list.iter().map(|object| Resource::parse(json!(object))));
        }
        Ok(resources)
    }

    async fn list_operator_pods(&self) -> Result<Vec<Value>, ClusterError> {
        let scoped = Installation::find(&self.connection).await?.namespaced;
        let pods: Vec<Pod> =
            scoped.list(Some(OPERATOR_SELECTOR), "list the operator's pods").await?;
        if pods.is_empty() {
            let message = format!("no pod has the labels {OPERATOR_SELECTOR}");
            return Err(ClusterError::Usage(message));
        }
        Ok(to_json_values(&pods))
    }

    pub(super) async fn write_support_bundle(&self, path: &Path) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let mut skipped = Skipped::default();
        let mut facts = self.collect_snapshots(&mut skipped).await?;
        skipped.print_notes();
        self.collect_later_reports(&mut facts).await;
        let findings = diagnose_all_namespaces(&facts);
        let events = connection.list::<Event>(None, "list Events").await?;
        let operator = self.list_operator_pods().await;
        if let Err(error) = &operator {
            runtime::print_error!(
                "note: the support bundle will not include the operator: {error}. Specify its namespace with --operator-namespace, or ask someone who may read pods there"
            );
        }
        let out =
            private_file::create_file(path).map_err(ClusterError::wrap_io_error("create", path))?;
        let write_error = ClusterError::wrap_io_error("write", path);
        let now = runtime::clock::since_epoch().as_secs();
        let mut dump = SupportBundleWriter::new(BufWriter::new(out), "getvpn-sysdump", now);
        type BundleSection = (&'static str, fn(&NamespaceSnapshot) -> Vec<Value>);
        let parts: [BundleSection; 3] = [
            ("resources", |facts| to_json_values(&facts.resources)),
            ("pods", |facts| to_json_values(&facts.pods)),
            ("key-servers", |facts| to_json_values(&facts.key_servers)),
        ];
        for (name, part) in parts {
            let objects: Vec<Value> = facts.values().flat_map(part).collect();
            dump.add_objects(name, &objects).map_err(&write_error)?;
        }
        dump.add_objects("events", &to_json_values(&events)).map_err(&write_error)?;
        dump.add_objects_or_error("operator", &operator).map_err(&write_error)?;
        for (namespace, facts) in &facts {
            for (pod, state) in &facts.members {
                let name = format!("members/{namespace}.{pod}.json");
                dump.add_text(&name, &format!("{state:#}")).map_err(&write_error)?;
            }
        }
        let pods = facts.values().flat_map(|facts| to_json_values(&facts.pods));
        for pod in pods.chain(operator.into_iter().flatten()) {
            let (name, text) = self.fetch_pod_log(&pod).await;
            dump.add_text(&format!("logs/{name}.log"), &text).map_err(&write_error)?;
        }
        dump.add_text(
            "findings.json",
            &format!("{:#}", json!(convert_findings_to_rows(&findings))),
        )
        .map_err(&write_error)?;
        let files = dump.finish().map_err(&write_error)?;
        try_println!(
            "{}: {files} files, {}. The bundle contains no Secrets; review it before sharing.",
            path.display(),
            counted(findings.len(), "finding", "findings")
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the file name and log of a pod's getvpn container. If the log cannot be read,
    /// returns the error message in its place.
    async fn fetch_pod_log(&self, pod: &Value) -> (String, String) {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
        let parameters =
            build_log_tail_params(getvpn_container_name(pod), SUPPORT_BUNDLE_LOG_LINES);
        let pods = self.connection.with_namespace(namespace).namespaced_api::<Pod>();
        let text = pods.logs(name, &parameters).await;
        let text = text
            .unwrap_or_else(|error| format!("cannot read log: {}\n", describe_api_error(&error)));
        (format!("{namespace}.{name}"), text)
    }
}

/// Retries until [`HANDOVER_TIME`] has passed since the `first_failure` on the pod's node.
async fn query_member(
    connection: &Connection,
    pod: &str,
    first_failure: &mut Option<Instant>,
) -> Result<Value, ClusterError> {
    loop {
        let result = member::fetch_status_report(connection, pod).await;
        if result.as_ref().err().is_none_or(ClusterError::is_forbidden)
            || first_failure.get_or_insert_with(Instant::now).elapsed() > HANDOVER_TIME
        {
            return result;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns whether a pod has finished or was deleted since it was listed.
async fn has_ended(connection: &Connection, pod: &Pod) -> bool {
    let pods =
        connection.with_namespace(&pod.namespace().unwrap_or_default()).namespaced_api::<Pod>();
    pods.get_opt(&pod.name_any()).await.is_ok_and(|current| {
        current.is_none_or(|current| {
            current.uid() != pod.uid() || is_finished_or_terminating(&current)
        })
    })
}

/// Diagnoses each namespace and returns the findings, most severe first.
fn diagnose_all_namespaces(facts: &SnapshotsByNamespace) -> Vec<(&str, Problem)> {
    let mut findings = Vec::new();
    for (namespace, facts) in facts {
        let found = diagnose(facts).into_iter();
        findings.extend(found.map(|finding| (namespace.as_str(), finding)));
    }
    findings.sort_by_key(|(_, finding)| health::urgency(finding));
    diagnosis::remove_repetitions(&mut findings, |(_, finding)| finding);
    findings
}

fn convert_findings_to_rows(findings: &[(&str, Problem)]) -> Vec<Value> {
    let rows = findings.iter().map(|(namespace, finding)| {
        let mut row = json!(finding);
        row["namespace"] = (*namespace).into();
        row
    });
    rows.collect()
}

pub(super) fn to_json_values(objects: &[impl Serialize]) -> Vec<Value> {
    objects.iter().map(|it| json!(it)).collect()
}
