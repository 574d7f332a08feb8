//! The `diagnose` and `sysdump` commands.

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::Path;
use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use operator_core::labels::{KEY_SERVER, MEMBER, ROLE};
use operator_core::lists::distinct;
use serde::Serialize;
use serde_json::{Value, json};

use super::Session;
use super::logs::last_lines;
use crate::cluster::diagnosis::{Finding, Resource, Snapshot, diagnose};
use crate::cluster::error::{ClusterError, words};
use crate::cluster::system_dump::{OPERATOR, SystemDump, container};
use crate::cluster::table::{Column, render};
use crate::cluster::{addresses, diagnosis_context, member, resources};
use crate::command::{Failure, verdict};
use crate::private_file;

const FINDINGS: &[Column] = &[
    Column::new("SEVERITY", "/severity"),
    Column::new("OBJECT", "/object"),
    Column::new("REASON", "/reason"),
    Column::new("MESSAGE", "/message"),
    Column::new("REMEDY", "/remedy"),
];
/// Number of log lines per pod in a support bundle.
const LOG_LINES: i64 = 2000;

/// Diagnostic snapshots, keyed by namespace.
type ByNamespace = BTreeMap<String, Snapshot>;

impl Session {
    pub(super) async fn diagnose(&self) -> Result<ExitCode, Failure> {
        let facts = self.facts_of_groups().await?;
        let findings = judged(&facts);
        let tables = self.output.is_table();
        if tables && findings.is_empty() {
            let count = |part: fn(&Snapshot) -> usize| facts.values().map(part).sum::<usize>();
            say!(
                "nothing is wrong: {} resources, {} pods, {} members checked",
                count(|facts| facts.resources.len()),
                count(|facts| facts.pods.len()),
                count(|facts| facts.members.len())
            );
        } else if tables {
            for (namespace, finding) in &findings {
                let place =
                    if self.connection.all_namespaces || *namespace != self.connection.namespace {
                        format!(" in namespace {namespace}")
                    } else {
                        String::new()
                    };
                say!(
                    "{:?}  {}{place}  {}\n  {}\n  what to do: {}",
                    finding.severity,
                    finding.object,
                    finding.reason,
                    finding.message,
                    finding.remedy
                );
            }
        } else {
            say_text!("{}", render(self.output, &rows(&findings), FINDINGS));
        }
        Ok(verdict(findings.is_empty()))
    }

    /// Collects snapshots of the selected namespaces, the namespaces of the groups they join, and
    /// the namespaces that join their groups.
    async fn facts_of_groups(&self) -> Result<ByNamespace, ClusterError> {
        let mut all = self.facts().await?;
        let objects = all.values().flat_map(|facts| &facts.resources);
        let missing = objects
            .flat_map(Resource::linked_namespaces)
            .filter(|it| !all.contains_key(*it));
        for namespace in distinct(missing.map(str::to_owned)) {
            let there = Self {
                connection: self.connection.within(&namespace),
                output: self.output,
            };
            match there.facts().await {
                Err(error) if error.is_forbidden() => {
                    runtime::complain!("note: skipping namespace {namespace}: {error}");
                }
                facts => all.extend(facts?),
            }
        }
        let members = all.values_mut().flat_map(|facts| &mut facts.members);
        addresses::name_offenders(&self.connection, members.map(|(_, state)| state)).await;
        diagnosis_context::add_labelled(&self.connection, &mut all).await;
        Ok(all)
    }

    /// Collects a diagnostic snapshot of each selected namespace.
    async fn facts(&self) -> Result<ByNamespace, ClusterError> {
        let to = &self.connection;
        let mut all = ByNamespace::new();
        let (mut unasked_servers, mut unasked_members) = (0, 0);
        let namespace = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut groups = Vec::new();
        for object in self.resources().await? {
            groups.extend(object.as_group().cloned());
            let facts = all.entry(object.namespace().to_owned());
            facts.or_default().resources.push(object);
        }
        for row in resources::key_server_rows_for(to, groups).await {
            unasked_servers += usize::from(row["forbidden"] == true);
            let facts = all.entry(namespace(&row["namespace"]));
            facts.or_default().key_servers.push(row);
        }
        let ours = format!("{ROLE} in ({KEY_SERVER}, {MEMBER})");
        for pod in to.list::<Pod>(Some(&ours), "list pods").await? {
            let (name, own) = (pod.name_any(), pod.namespace().unwrap_or_default());
            let facts = all.entry(own.clone()).or_default();
            // Query only running members. For stopped members, the container state gives the
            // reason.
            if member::runs(&pod) {
                match member::state(&to.within(&own), &name).await {
                    Ok(state) => facts.members.push((name, state)),
                    Err(error) if error.is_forbidden() => unasked_members += 1,
                    Err(error) => facts.unreachable_members.push((name, error.to_string())),
                }
            }
            facts.pods.push(pod);
        }
        if unasked_servers > 0 {
            runtime::complain!(
                "note: the key servers of {unasked_servers} groups were not queried: this requires permission to `get` the Secrets GROUP-admin and to `create` pods/portforward"
            );
        }
        if unasked_members > 0 {
            runtime::complain!(
                "note: {unasked_members} members were not queried: this requires permission to `create` pods/exec"
            );
        }
        if let Some(note) = diagnosis_context::add(to, &mut all).await? {
            runtime::complain!("note: {note}");
        }
        Ok(all)
    }

    /// Lists the custom resources untyped, so that one invalid object does not fail its whole list.
    async fn resources(&self) -> Result<Vec<Resource>, ClusterError> {
        let (to, mut resources) = (&self.connection, Vec::new());
        for kind in [
            ApiResource::erase::<GetVpnGroup>(&()),
            ApiResource::erase::<SecurityAssociation>(&()),
            ApiResource::erase::<GroupMember>(&()),
        ] {
            let api: Api<DynamicObject> = if to.all_namespaces {
                Api::all_with(to.client.clone(), &kind)
            } else {
                Api::namespaced_with(to.client.clone(), &to.namespace, &kind)
            };
            let list = api
                .list(&ListParams::default())
                .await
                .map_err(ClusterError::api("list resources"))?;
            resources.extend(list.iter().map(|object| Resource::parse(json!(object))));
        }
        Ok(resources)
    }

    /// Lists the operator's pods in `namespace`, or in all namespaces if it is `None`.
    async fn operator(&self, namespace: Option<&str>) -> Result<Vec<Value>, ClusterError> {
        let own = &self.connection;
        let to = namespace.map_or_else(|| own.everywhere(), |it| own.within(it));
        let pods: Vec<Pod> = to.list(Some(OPERATOR), "list the operator's pods").await?;
        if pods.is_empty() {
            let message = format!("no pod has the labels {OPERATOR}");
            return Err(ClusterError::Usage(message));
        }
        Ok(values(&pods))
    }

    pub(super) async fn system_dump(
        &self,
        path: &Path,
        operator_namespace: Option<&str>,
    ) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let facts = self.facts().await?;
        let findings = judged(&facts);
        let events = to.list::<Event>(None, "list Events").await?;
        let operator = self.operator(operator_namespace).await;
        if let Err(error) = &operator {
            runtime::complain!(
                "note: the support bundle will not include the operator: {error}. Specify its namespace with --operator-namespace, or ask someone who may read pods there"
            );
        }
        let out = private_file::create(path).map_err(ClusterError::file("create", path))?;
        let written = ClusterError::file("write", path);
        let now = runtime::clock::since_epoch().as_secs();
        let mut dump = SystemDump::new(BufWriter::new(out), "getvpn-sysdump", now);
        type Part = (&'static str, fn(&Snapshot) -> Vec<Value>);
        let parts: [Part; 3] = [
            ("resources", |facts| values(&facts.resources)),
            ("pods", |facts| values(&facts.pods)),
            ("key-servers", |facts| values(&facts.key_servers)),
        ];
        for (name, part) in parts {
            let objects: Vec<Value> = facts.values().flat_map(part).collect();
            dump.objects(name, &objects).map_err(&written)?;
        }
        dump.objects("events", &values(&events)).map_err(&written)?;
        dump.objects_or_reason("operator", &operator)
            .map_err(&written)?;
        for (namespace, facts) in &facts {
            for (pod, state) in &facts.members {
                let name = format!("members/{namespace}.{pod}.json");
                dump.text(&name, &format!("{state:#}")).map_err(&written)?;
            }
        }
        let pods = facts.values().flat_map(|facts| values(&facts.pods));
        for pod in pods.chain(operator.into_iter().flatten()) {
            let (name, text) = self.pod_log(&pod).await;
            dump.text(&format!("logs/{name}.log"), &text)
                .map_err(&written)?;
        }
        dump.text("findings.json", &format!("{:#}", json!(rows(&findings))))
            .map_err(&written)?;
        let files = dump.finish().map_err(&written)?;
        say!(
            "{}: {files} files, {} findings. The bundle contains no Secrets; review it before sharing.",
            path.display(),
            findings.len()
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the file name and log of a pod's getvpn container. If the log cannot be read,
    /// returns the error message in its place.
    async fn pod_log(&self, pod: &Value) -> (String, String) {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
        let parameters = last_lines(container(pod), LOG_LINES);
        let pods = self.connection.within(namespace).named::<Pod>();
        let text = pods.logs(name, &parameters).await;
        let text = text.unwrap_or_else(|error| format!("cannot read log: {}\n", words(&error)));
        (format!("{namespace}.{name}"), text)
    }
}

/// Diagnoses each namespace and returns the findings, most severe first.
fn judged(facts: &ByNamespace) -> Vec<(&str, Finding)> {
    let mut findings = Vec::new();
    for (namespace, facts) in facts {
        let found = diagnose(facts).into_iter();
        findings.extend(found.map(|finding| (namespace.as_str(), finding)));
    }
    findings.sort_by_key(|(_, finding)| finding.severity);
    findings
}

fn rows(findings: &[(&str, Finding)]) -> Vec<Value> {
    let rows = findings.iter().map(|(namespace, finding)| {
        let mut row = json!(finding);
        row["namespace"] = (*namespace).into();
        row
    });
    rows.collect()
}

pub(super) fn values(objects: &[impl Serialize]) -> Vec<Value> {
    objects.iter().map(|it| json!(it)).collect()
}
