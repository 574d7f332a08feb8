//! Tests the conditions that report version skew between members and key servers.

use std::collections::BTreeMap;

use crds::admin::status::{ServerRole, ServerStatus};
use crds::enrolment::MemberReport;
use crds::v1alpha1::{GetVpnGroupStatus, GroupMemberStatus};
use operator_core::key_server::observed_state::{
    ObservedKeyServerPod, ObservedKeyServers, PodState,
};
use operator_core::key_server::status::{
    self as group_status, CONDITION_MEMBERS_NEWER_THAN_KEY_SERVERS, CONDITION_ORPHANED_PODS,
    GroupStatusInputs, KeyServerSetInfo, MemberCounts,
};
use operator_core::member_status::{self as member_status, CONDITION_SIDECAR_TOO_OLD};
use operator_core::objects::conditions::find_condition;
use operator_core::workload::Workload;

use crate::group_status::status_inputs;
use crate::member_status::{member_inputs, pod};
use crate::support::{group, load, member};

fn server(ordinal: usize, version: &str) -> (usize, ServerStatus) {
    let status = ServerStatus {
        is_being_added: false,
        supports_pair_keys: true,
        name: format!("voice-ks-{ordinal}"),
        version: version.to_owned(),
        formation: None,
        role: ServerRole::Secondary,
        primary: None,
        primary_admin_address: None,
        term: 1,
        applied_index: 1,
        refused_peers: Vec::new(),
        peers: Vec::new(),
        groups: Vec::new(),
        knows_readers: true,
        uptime_seconds: 1,
        volume: None,
    };
    (ordinal, status)
}

/// Returns the status of a group whose key servers and members have the given versions.
fn group_status_for_versions(servers: &[&str], members: &[(&str, &str)]) -> GetVpnGroupStatus {
    let to_owned = |(name, version): &(&str, &str)| ((*name).to_owned(), (*version).to_owned());
    let members = MemberCounts {
        versions: members.iter().map(to_owned).collect(),
        ..MemberCounts::default()
    };
    group_status_with_members(servers, members)
}

fn group_status_with_members(servers: &[&str], members: MemberCounts) -> GetVpnGroupStatus {
    let objects = load(&group("voice", 7, ""));
    let observed = ObservedKeyServers {
        servers: (0..).zip(servers).map(|(ordinal, version)| server(ordinal, version)).collect(),
        ..ObservedKeyServers::default()
    };
    group_status::compute_status(&GroupStatusInputs {
        host: Some(KeyServerSetInfo {
            group: "voice",
            replicas: servers.len(),
            observed: &observed,
            step: None,
            expanding_claims: Vec::new(),
            queried: true,
        }),
        members,
        ..status_inputs(&objects.groups[0], &observed)
    })
}

/// Returns the status of a GroupMember whose pods report the given versions. `group_spec` and
/// `member_spec` are appended to the specs.
fn member_status_for_versions(
    pods: &[(&str, &str)],
    group_spec: &str,
    member_spec: &str,
) -> GroupMemberStatus {
    let objects =
        load(&[group("voice", 7, group_spec), member("web", "voice", member_spec)].concat());
    let reports: BTreeMap<String, MemberReport> = pods
        .iter()
        .map(|(name, version)| {
            let report = MemberReport { version: (*version).to_owned(), ..MemberReport::default() };
            (format!("uid-{name}"), report)
        })
        .collect();
    let pods: Vec<Workload> = pods
        .iter()
        .map(|(name, _)| {
            let mut pod = pod(1);
            pod.identity.name = (*name).to_owned();
            pod.identity.uid = format!("uid-{name}");
            pod
        })
        .collect();
    member_status::compute_status(&member_status::MemberStatusInputs {
        pods: &pods,
        reports: &reports,
        ..member_inputs(&objects)
    })
}

// GET VPN row 97
#[test]
fn reports_members_newer_than_key_server() {
    let message_for = |servers: &[&str], members: &[(&str, &str)]| {
        let status = group_status_for_versions(servers, members);
        let condition =
            find_condition(&status.conditions, CONDITION_MEMBERS_NEWER_THAN_KEY_SERVERS)?;
        assert_eq!(condition.status, "True");
        assert_eq!(condition.reason, "NewerThanKeyServers");
        Some(condition.message.clone())
    };
    let mixed = [("web-0", "0.10.0"), ("web-1", "0.9.0"), ("web-2", "0.10.0")];
    assert_eq!(
        message_for(&["0.10.0", "0.9.0", "0.10.0"], &mixed).as_deref(),
        Some(
            "members are newer than key server `voice-ks-1` (0.9.0): `web-0` (0.10.0), `web-2` (0.10.0); a rekey may fail until the operator has upgraded the key servers, so check that their image is neither pinned nor missing"
        )
    );
    assert_eq!(
        message_for(&["0.10.0", "0.10.0"], &mixed),
        None,
        "no member is newer than the key servers"
    );
    assert_eq!(message_for(&[], &mixed), None, "no key server was queried");
    let unreadable = [("web-0", "")];
    assert_eq!(message_for(&["0.9.0"], &unreadable), None);
}

// GET VPN row 157
#[test]
fn reports_members_too_old_for_configured_feature() {
    let message_for = |pods: &[(&str, &str)], group_spec: &str, member_spec: &str| {
        let status = member_status_for_versions(pods, group_spec, member_spec);
        let condition = find_condition(&status.conditions, CONDITION_SIDECAR_TOO_OLD)?;
        assert_eq!(condition.status, "True");
        Some(condition.message.clone())
    };
    let pods = [("web-0", "0.1.0"), ("web-1", "0.0.9"), ("web-2", "0.2.0")];
    let replication = "  multicastDelivery: HeadEndReplication\n";
    assert_eq!(
        message_for(&pods, replication, "").as_deref(),
        Some(
            "`multicastDelivery: HeadEndReplication` needs members of version 0.1.0: `web-1` (0.0.9); restart them"
        )
    );
    let direction = message_for(&pods, "", "  direction: InboundOptional\n")
        .expect("the outdated member is reported");
    assert!(direction.contains("`direction: InboundOptional`"), "{direction}");
    assert_eq!(message_for(&pods, "", ""), None, "no newer feature is configured");
    assert_eq!(message_for(&pods[..1], replication, ""), None, "the member is new enough");
}

#[test]
fn reports_orphaned_member_pods() {
    let condition_for = |orphaned_pods: &[&str]| {
        let members = MemberCounts {
            orphaned_pods: orphaned_pods.iter().map(|pod| (*pod).to_owned()).collect(),
            ..MemberCounts::default()
        };
        let status = group_status_with_members(&[], members);
        find_condition(&status.conditions, CONDITION_ORPHANED_PODS).cloned()
    };
    let condition = condition_for(&["web-0", "web-1"]).expect("the condition exists");
    assert_eq!(condition.reason, "GroupMemberGone");
    assert!(condition.message.contains("`web-0`, `web-1`"), "{}", condition.message);
    assert_eq!(condition_for(&[]), None);
}

#[test]
fn reader_certificate_requires_support_from_all_key_servers() {
    let pod = |ordinal: usize| ObservedKeyServerPod {
        name: format!("voice-ks-{ordinal}"),
        uid: String::new(),
        address: None,
        template_hash: None,
        state: PodState::Ready,
        deleting: false,
        problem: None,
    };
    let mut observed = ObservedKeyServers::default();
    assert!(!observed.all_support_read_only_clients(), "there are no key servers");
    observed.pods = (0..2).map(|ordinal| (ordinal, pod(ordinal))).collect();
    observed.servers = BTreeMap::from([server(0, "2")]);
    assert!(!observed.all_support_read_only_clients(), "one key server has not responded");
    let (_, mut earlier) = server(1, "1");
    earlier.knows_readers = false;
    observed.servers.insert(1, earlier);
    assert!(!observed.all_support_read_only_clients());
    observed.servers.extend([server(1, "2")]);
    assert!(observed.all_support_read_only_clients());
}
