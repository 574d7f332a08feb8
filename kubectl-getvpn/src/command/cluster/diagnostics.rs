//! The `diagnose` and `sysdump` commands.

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use crds::member_report::Report;
use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use operator_core::objects::labels::{ROLE_KEY_SERVER, ROLE_LABEL, ROLE_MEMBER};
use operator_core::objects::list_utils::{counted, sorted_unique};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ClusterSession;
use super::logs::build_log_tail_params;
use crate::cluster::diagnosis::{Finding, NamespaceSnapshot, Resource, diagnose, has_drops};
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

/// Diagnostic snapshots, keyed by namespace.
type SnapshotsByNamespace = BTreeMap<String, NamespaceSnapshot>;

impl ClusterSession {
    pub(super) async fn diagnose(&self) -> Result<ExitCode, CommandError> {
        let facts = self.collect_related_snapshots().await?;
        let findings = diagnose_all_namespaces(&facts);
        let is_table = self.output.is_table();
        if is_table && findings.is_empty() {
            let count =
                |part: fn(&NamespaceSnapshot) -> usize| facts.values().map(part).sum::<usize>();
            try_println!(
                "nothing is wrong: {}, {}, {} checked",
                counted(count(|facts| facts.resources.len()), "resource", "resources"),
                counted(count(|facts| facts.pods.len()), "pod", "pods"),
                counted(count(|facts| facts.members.len()), "member", "members")
            );
        } else if is_table {
            for (namespace, finding) in &findings {
                let location =
                    if self.connection.all_namespaces || *namespace != self.connection.namespace {
                        format!(" in namespace {namespace}")
                    } else {
                        String::new()
                    };
                try_println!(
                    "{:?}  {}{location}  {}\n  {}\n  what to do: {}",
                    finding.severity,
                    finding.object,
                    finding.reason,
                    finding.message,
                    finding.remedy
                );
            }
        } else {
            try_print!(
                "{}",
                render(self.output, &convert_findings_to_rows(&findings), FINDING_COLUMNS)
            );
        }
        Ok(exit_code_for_checks(!findings.iter().any(|(_, finding)| finding.is_problem())))
    }

    /// Collects a diagnostic snapshot of each selected namespace and of its related namespaces. Two
    /// namespaces are related if one uses a group that is defined in the other, or is about to.
    async fn collect_related_snapshots(&self) -> Result<SnapshotsByNamespace, ClusterError> {
        let mut snapshots = self.collect_snapshots().await?;
        let objects = snapshots.values().flat_map(|snapshot| &snapshot.resources);
        let referenced = objects.clone().flat_map(Resource::referenced_namespaces);
        let mut related: Vec<String> = referenced.map(str::to_owned).collect();
        // `protect` creates a namespace's GroupMember only once the group is ready.
        if !self.connection.all_namespaces && objects.clone().all(|it| it.as_member().is_none()) {
            related.extend(
                diagnosis_context::find_namespaces_of_allowing_groups(&self.connection).await,
            );
        }
        related.retain(|it| !snapshots.contains_key(it));
        for namespace in sorted_unique(related) {
            let session = self.in_namespace(&namespace);
            match session.collect_snapshots().await {
                Err(error) if error.is_forbidden() => {
                    runtime::print_error!("note: skipping namespace {namespace}: {error}");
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
        diagnosis_context::record_namespace_protect_labels(&self.connection, &mut snapshots).await;
        Ok(snapshots)
    }

    /// Queries the members that have dropped packets again, to see whether they still do.
    async fn collect_later_reports(&self, snapshots: &mut SnapshotsByNamespace) {
        let due = tokio::time::Instant::now() + DROP_SAMPLE_INTERVAL;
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
    async fn collect_snapshots(&self) -> Result<SnapshotsByNamespace, ClusterError> {
        let connection = &self.connection;
        let mut snapshots = SnapshotsByNamespace::new();
        let (mut skipped_groups, mut skipped_members) = (0, 0);
        let namespace = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut groups = Vec::new();
        for object in self.list_resources().await? {
            groups.extend(object.as_group().cloned());
            let snapshot = snapshots.entry(object.namespace().to_owned());
            snapshot.or_default().resources.push(object);
        }
        for row in resources::fetch_key_server_rows_for_groups(connection, groups).await {
            skipped_groups += usize::from(row["forbidden"] == true);
            let snapshot = snapshots.entry(namespace(&row["namespace"]));
            snapshot.or_default().key_servers.push(row);
        }
        let unready_nodes = diagnosis_context::list_unready_nodes(connection).await?;
        let selector = format!("{ROLE_LABEL} in ({ROLE_KEY_SERVER}, {ROLE_MEMBER})");
        for pod in connection.list::<Pod>(Some(&selector), "list pods").await? {
            let (name, pod_namespace) = (pod.name_any(), pod.namespace().unwrap_or_default());
            let snapshot = snapshots.entry(pod_namespace.clone()).or_default();
            let node = pod.spec.as_ref().and_then(|it| it.node_name.as_ref());
            // Query only running members on ready nodes. A stopped member is diagnosed from its
            // container status instead, and a query to a dead node only times out.
            if let Some(node) = node.filter(|it| unready_nodes.contains(*it)) {
                snapshot.unready_nodes.insert(node.clone());
            } else if member::has_running_member(&pod) {
                match member::fetch_status_report(&connection.with_namespace(&pod_namespace), &name)
                    .await
                {
                    Ok(state) => snapshot.members.push((name, state)),
                    Err(error) if error.is_forbidden() => skipped_members += 1,
                    Err(error) => snapshot.unreachable_members.push((name, error.to_string())),
                }
            }
            snapshot.pods.push(pod);
        }
        if skipped_groups > 0 {
            runtime::print_error!(
                "note: the key servers of {} were not queried: this requires permission to `get` the Secrets GROUP-admin and to `create` pods/portforward",
                counted(skipped_groups, "group", "groups")
            );
        }
        if skipped_members > 0 {
            runtime::print_error!(
                "note: {} not queried: this requires permission to `create` pods/exec and pods/portforward",
                counted(skipped_members, "member was", "members were")
            );
        }
        if let Some(note) =
            diagnosis_context::collect_pod_and_operator_state(connection, &mut snapshots).await?
        {
            runtime::print_error!("note: {note}");
        }
        Ok(snapshots)
    }

    /// Lists getvpn's custom resources as `DynamicObject`s. With typed lists, one invalid object
    /// would fail the whole request.
    async fn list_resources(&self) -> Result<Vec<Resource>, ClusterError> {
        let (connection, mut resources) = (&self.connection, Vec::new());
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
        let mut facts = self.collect_snapshots().await?;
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

/// Diagnoses each namespace and returns the findings, most severe first.
fn diagnose_all_namespaces(facts: &SnapshotsByNamespace) -> Vec<(&str, Finding)> {
    let mut findings = Vec::new();
    for (namespace, facts) in facts {
        let found = diagnose(facts).into_iter();
        findings.extend(found.map(|finding| (namespace.as_str(), finding)));
    }
    findings.sort_by_key(|(_, finding)| finding.severity);
    findings
}

fn convert_findings_to_rows(findings: &[(&str, Finding)]) -> Vec<Value> {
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
