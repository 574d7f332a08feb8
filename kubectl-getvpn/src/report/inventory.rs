//! The report's tables on coverage, exceptions, algorithms and versions.

use std::collections::BTreeMap;

use crds::v1alpha1::{Action, FailureMode, GetVpnGroup, GroupMember, Preset, SecurityAssociation};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::link;
use operator_core::member_status::node_limitations;
use operator_core::objects::labels;
use operator_core::objects::list_utils::{array_items, sorted_unique};
use operator_core::resources::group_member::pods::{is_finished, runs_member};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::edges::{bypass_label, deny_rule_label, preset_label};
use operator_core::traffic::verdict::current_status;
use serde::Serialize;
use serde_json::{Value, json};

use super::{Section, keys, now};
use crate::cluster::addresses::namespaced_name;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::keying;
use crate::cluster::resources::{self, to_json};
use crate::cluster::table::format_cell;

/// Lists the SecurityAssociations that a group in the connection's namespace has accepted.
pub(crate) async fn list_associations(
    connection: &Connection,
    group: &str,
) -> Result<Vec<SecurityAssociation>, ClusterError> {
    let mut all: Vec<SecurityAssociation> =
        connection.list(None, "list SecurityAssociations").await?;
    all.retain(|it| it.status.iter().flat_map(|it| &it.accepted_by).any(|it| it.group == group));
    Ok(all)
}

pub(super) async fn fetch(connection: &Connection, members: &[GroupMember]) -> Vec<Section> {
    let mut algorithms = Section::new(
        "algorithms",
        "Algorithms",
        &["group", "purpose", "algorithm"],
        "As configured. getvpn uses no FIPS-validated module.",
    );
    let mut versions = Section::new(
        "versions",
        "Versions",
        &["program", "version", "count"],
        "As the programs report them, or the image.",
    );
    let mut enforcement = Section::new(
        "enforcement",
        "Enforcement",
        &["namespace", "group", "since"],
        "Since this time, all selected pods have been members, and have refused plaintext from other members.",
    );
    let mut interruptions = Section::new(
        "interruptions",
        "Interruptions",
        &["namespace", "group", "reason", "start", "end"],
        "The latest times in which a namespace stopped enforcing encryption.",
    );
    let mut links = Section::new(
        "links",
        "Links to other clusters",
        &["group", "site", "networks", "state", "step", "since"],
        "Each link has a group key of its own, which all members of both clusters hold. It protects the traffic between the clusters, and is never accepted for a packet from within one.",
    );
    let is_covered = |name: &str| connection.all_namespaces || name == connection.namespace;
    let pods = connection.list::<Pod>(None, "list pods").await;
    let mut exceptions = list_member_exceptions(members);
    let mut key_sections = keys::Sections::new();
    let mut programs = vec![("kubectl-getvpn".to_owned(), runtime::version::number().to_owned())];
    programs.extend(pods.iter().flatten().filter_map(describe_image));
    for key in sorted_unique(members.iter().map(GroupKey::from_member)) {
        let connection = connection.with_namespace(key.namespace);
        let read = tokio::try_join!(
            resources::get_group(&connection, key.name),
            list_associations(&connection, key.name)
        );
        for section in [
            &mut enforcement,
            &mut interruptions,
            &mut links,
            &mut exceptions,
            &mut algorithms,
            &mut versions,
            &mut key_sections.keys,
            &mut key_sections.events,
        ] {
            section.accept(read.as_ref());
        }
        let Ok((group, associations)) = read else {
            continue;
        };
        let name = key.to_string();
        links.rows.extend(link::list(&group).iter().map(|status| {
            let link = &status.link;
            let step = status.progress.step;
            let since = &status.since_time;
            json!([name, link.name, link.networks, status.reason, step, since])
        }));
        for status in group.status.iter() {
            let enforced = status.enforcement.iter();
            let enforced = enforced.filter(|entry| is_covered(&entry.namespace));
            enforcement
                .rows
                .extend(enforced.map(|entry| json!([entry.namespace, name, entry.since_time])));
            let lapses = status.interruptions.iter();
            let lapses = lapses.filter(|entry| is_covered(&entry.namespace));
            interruptions.rows.extend(lapses.map(|entry| {
                let start = &entry.start_time;
                let end = &entry.end_time;
                json!([entry.namespace, name, entry.reason, start, end])
            }));
        }
        algorithms.rows.extend(list_algorithms(&group, &associations));
        for association in &associations {
            let place = format!("SecurityAssociation {}", namespaced_name(association));
            let denied = association.spec.rules.iter().filter(|it| it.action == Action::Deny);
            exceptions.rows.extend(denied.map(|it| {
                json!([
                    deny_rule_label(&association.name_any(), &it.name),
                    describe_fields(it),
                    "spec.rules",
                    place
                ])
            }));
        }
        key_sections.add_group(&connection, &group).await;
        let servers = group.status.iter().flat_map(|status| &status.key_servers);
        for peer in servers.flat_map(|servers| &servers.peers) {
            let version = peer.version.as_deref().unwrap_or("-");
            programs.push((format!("key servers of {key}"), version.to_owned()));
        }
        let own = members.iter().filter(|member| GroupKey::from_member(member) == key);
        let mut reported: Vec<_> = own.flat_map(list_member_versions).collect();
        // Only key servers know the members that send no counts, and they know no version.
        if reported.is_empty() {
            let rows = resources::fetch_member_rows(&connection, Some(key.name)).await;
            let rows = versions.accept(rows).into_iter().flatten();
            reported.extend(rows.map(|row| format_cell(&row, "/version")));
        }
        let program = format!("members of {key}");
        programs.extend(reported.into_iter().map(|version| (program.clone(), version)));
    }
    programs.sort();
    versions.rows =
        programs.chunk_by(PartialEq::eq).map(|it| json!([it[0].0, it[0].1, it.len()])).collect();
    vec![
        list_namespaces(members, pods),
        enforcement,
        interruptions,
        links,
        list_node_limitations(members),
        exceptions,
        algorithms,
        key_sections.keys,
        key_sections.events,
        versions,
    ]
}

/// Lists the version of each member.
fn list_member_versions(member: &GroupMember) -> impl Iterator<Item = String> {
    let evidence = current_status(member, now()).and_then(|traffic| traffic.evidence.as_ref());
    let counts = evidence.into_iter().flat_map(|evidence| &evidence.versions);
    counts.flat_map(|count| {
        std::iter::repeat_n(count.version.clone(), count.members.unsigned_abs() as usize)
    })
}

fn list_node_limitations(members: &[GroupMember]) -> Section {
    let mut section = Section::new(
        "nodeLimitations",
        "Limitations of nodes",
        &["groupMember", "condition", "message"],
        "What node agents have found that lets their pods send plaintext or lose connections.",
    );
    section.rows = node_limitations::list_conditions(members)
        .map(|(member, condition)| {
            json!([namespaced_name(member), condition.type_, condition.message])
        })
        .collect();
    section
}

fn describe_image(pod: &Pod) -> Option<(String, String)> {
    let spec = pod.spec.as_ref()?;
    let account = spec
        .service_account_name
        .clone()
        .filter(|it| it == "getvpn-operator" || it == crds::node_member::SERVICE_ACCOUNT)?;
    Some((account, spec.containers.first()?.image.clone()?))
}

fn list_namespaces(members: &[GroupMember], pods: Result<Vec<Pod>, ClusterError>) -> Section {
    let columns = &[
        "namespace",
        "coverage",
        "memberPods",
        "otherPods",
        "reporting",
        "groups",
        "migrationStep",
    ];
    let mut section = Section::new(
        "namespaces",
        "Namespaces",
        columns,
        "A namespace is covered if all its pods except key servers are members. Members accept only encrypted traffic from each other at the step Bidirectional.",
    );
    let pods = section.accept(pods);
    let mut namespaces = BTreeMap::<_, ([usize; 2], Vec<_>)>::new();
    let is_application = |pod: &&Pod| {
        let role = labels::get(&pod.metadata, labels::ROLE_LABEL);
        !is_finished(pod) && role != Some(labels::ROLE_KEY_SERVER)
    };
    for pod in pods.iter().flatten().filter(is_application) {
        namespaces.entry(pod.namespace()).or_default().0[usize::from(runs_member(pod))] += 1;
    }
    for member in members {
        namespaces.entry(member.namespace()).or_default().1.push(member);
    }
    for (name, ([others, joined], members)) in namespaces {
        let coverage = match (joined, others) {
            _ if pods.is_none() => "unknown",
            (0, 0) => "no pods",
            _ if joined == 0 || members.is_empty() => "not covered",
            (_, 0) => "covered",
            _ => "partly covered",
        };
        let reporting: i64 = members
            .iter()
            .filter_map(|member| current_status(member, now()))
            .map(|it| i64::from(it.reporting))
            .sum();
        let groups = sorted_unique(members.iter().map(|it| GroupKey::from_member(it).to_string()));
        let step = members.iter().filter_map(|it| Some(it.migration()?.step)).min();
        let [joined, others] = [joined, others].map(|it| pods.is_some().then_some(it));
        section.rows.push(json!([name, coverage, joined, others, reporting, groups, step]));
    }
    section
}

fn list_member_exceptions(members: &[GroupMember]) -> Section {
    let mut places = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        let mut add = |field, label, matches| {
            places.entry((field, label, matches)).or_default().push(namespaced_name(member))
        };
        let spec = &member.spec;
        let fail_closed = member.spec.fail_closed.clone().unwrap_or_default();
        for it in &spec.bypass {
            add("spec.bypass", bypass_label("bypass", &it.name), describe_fields(it));
        }
        for it in &spec.bypass_pods {
            add("spec.bypassPods", bypass_label("bypassPods", &it.name), describe_fields(it));
        }
        for preset in fail_closed.presets {
            let matches = describe_preset(preset).to_owned();
            add("spec.failClosed.presets", preset_label(preset), matches);
        }
        for it in &fail_closed.allow_clear {
            add(
                "spec.failClosed.allowClear",
                bypass_label("allowClear", &it.name),
                format!("without keys: {}", describe_fields(it)),
            );
        }
        if spec.failure_mode == FailureMode::FailOpen {
            add("spec.failureMode", "FailOpen".to_owned(), "without keys: all traffic".to_owned());
        }
    }
    let note = "The settings that let traffic pass unencrypted, whether or not it did. Presets apply by default.";
    let rows = places.into_iter().map(|((field, label, matches), names)| {
        json!([label, matches, field, format!("GroupMember {}", names.join(", "))])
    });
    Section {
        rows: rows.collect(),
        ..Section::new(
            "exceptions",
            "Exceptions",
            &["exception", "matches", "field", "setIn"],
            note,
        )
    }
}

const fn describe_preset(preset: Preset) -> &'static str {
    match preset {
        Preset::KubeletProbes => "the health checks that a pod's own node sends to it",
        Preset::ClusterDns => "queries to the cluster's DNS servers, and their answers",
        Preset::KubernetesApi => "connections to the Kubernetes API server, which use TLS",
        Preset::RegistrationTransit => "the encrypted key exchanges that a gateway forwards",
        Preset::RoutingProtocols => "routing protocols between a host and its neighbours",
        Preset::NetworkTime => "the synchronisation of a host's clock",
    }
}

fn describe_fields(value: &impl Serialize) -> String {
    let value = to_json(value);
    let fields = value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| !["name", "action"].contains(&key.as_str()));
    fields.map(|(key, it)| format!("{key} {}", format_cell(it, ""))).collect::<Vec<_>>().join(", ")
}

fn list_algorithms(group: &GetVpnGroup, associations: &[SecurityAssociation]) -> Vec<Value> {
    let name = namespaced_name(group);
    let spec = to_json(&group.spec);
    let mut rows = Vec::new();
    if group.spec.external_key_servers.is_some() {
        return vec![json!([name, "all", "chosen by the external key servers"])];
    }
    for it in associations {
        let pending = if keying::is_in_policy(it, group.status.as_ref()) {
            ""
        } else {
            " (this keying is not in effect yet)"
        };
        let algorithm = format!(
            "{}{pending}, anti-replay {}",
            describe_fields(&it.spec.transform),
            describe_fields(&it.spec.anti_replay)
        );
        rows.push(json!([name, format!("traffic of {}", it.name_any()), algorithm]));
    }
    rows.extend(
        array_items(&spec["registration"]["proposals"])
            .map(|it| json!([name, "registration", describe_fields(it)])),
    );
    rows.extend(
        spec["registration"]
            .get("gdoi")
            .map(|it| json!([name, "GDOI (IKEv1)", describe_fields(it)])),
    );
    rows.push(json!([name, "authentication", spec["authentication"]["mode"]]));
    rows.push(json!([name, "signature of rekeys", spec["rekey"]["signature"]]));
    rows
}
