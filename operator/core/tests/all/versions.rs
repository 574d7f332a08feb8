//! Tests the conditions that report version skew between members and key servers.

use std::collections::BTreeMap;

use crate::support::{group, injected, load, member};
use crds::admin::status::{ServerRole, ServerStatus};
use crds::enrolment::MemberReport;
use crds::v1alpha1::{GetVpnGroupStatus, GroupMemberStatus};
use operator_core::conditions::{find, time_from_millis};
use operator_core::group_member::pods::MemberPod;
use operator_core::group_member::status::{self as member_status, SIDECAR_TOO_OLD};
use operator_core::key_server::observed::{Observed, PodState, PodView};
use operator_core::key_server::status::{
    self as group_status, Facts, Host, MEMBERS_AHEAD, Members, PODS_LEFT_BEHIND,
};

fn server(ordinal: usize, version: &str) -> (usize, ServerStatus) {
    let status = ServerStatus {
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
fn of_group(servers: &[&str], members: &[(&str, &str)]) -> GetVpnGroupStatus {
    let own = |(name, version): &(&str, &str)| ((*name).to_owned(), (*version).to_owned());
    let members = Members {
        versions: members.iter().map(own).collect(),
        ..Members::default()
    };
    with_members(servers, members)
}

fn with_members(servers: &[&str], members: Members) -> GetVpnGroupStatus {
    let objects = load(&group("voice", 7, ""));
    let observed = Observed {
        servers: (0..)
            .zip(servers)
            .map(|(ordinal, version)| server(ordinal, version))
            .collect(),
        ..Observed::default()
    };
    group_status::status(&Facts {
        group: &objects.groups[0],
        previous: None,
        now: time_from_millis(0).expect("a time"),
        paused: false,
        refusals: &[],
        rejections: &[],
        warnings: &[],
        policy: None,
        policy_in_force: None,
        policy_refused: None,
        host: Some(Host {
            group: "voice",
            replicas: servers.len(),
            observed: &observed,
            step: None,
            growing: Vec::new(),
            asked: true,
        }),
        members,
        failure: None,
        retried: None,
        signing_key_fault: None,
        evicted: None,
        pod_selectors: BTreeMap::new(),
        handled_rekey_request: None,
    })
}

/// Returns the status of a GroupMember whose pods report the given versions. `group_spec` and
/// `member_spec` are appended to the specs.
fn of_member(pods: &[(&str, &str)], more: &str, own: &str) -> GroupMemberStatus {
    let objects = load(&[group("voice", 7, more), member("web", "voice", own)].concat());
    let reports: BTreeMap<String, MemberReport> = pods
        .iter()
        .map(|(name, version)| {
            let report = MemberReport {
                version: (*version).to_owned(),
                ..MemberReport::default()
            };
            (format!("uid-{name}"), report)
        })
        .collect();
    let pods: Vec<MemberPod> = pods
        .iter()
        .map(|(name, _)| MemberPod {
            name: (*name).to_owned(),
            uid: format!("uid-{name}"),
            address: None,
            node: None,
            ready: true,
            on_node: false,
            sidecar_image: Some("sidecar:1".to_owned()),
            waiting: None,
            no_tun_device: false,
            made: None,
            ends: false,
        })
        .collect();
    member_status::status(&member_status::Facts {
        member: &objects.members[0],
        now: time_from_millis(0).expect("a time"),
        rejection: None,
        group: Some(&objects.groups[0]),
        pods: &pods,
        without_sidecar: &[],
        registered: None,
        reports: &reports,
        sidecar_image: "sidecar:1",
        injection: injected(),
    })
}

// GET VPN row 97
#[test]
fn members_newer_than_a_key_server_are_named_with_it_before_a_rekey_can_fail() {
    let said = |servers: &[&str], members: &[(&str, &str)]| {
        let status = of_group(servers, members);
        let condition = find(&status.conditions, MEMBERS_AHEAD)?;
        assert_eq!(condition.status, "True");
        assert_eq!(condition.reason, "NewerThanKeyServers");
        Some(condition.message.clone())
    };
    let mixed = [("web-0", "0.10.0"), ("web-1", "0.9.0"), ("web-2", "0.10.0")];
    assert_eq!(
        said(&["0.10.0", "0.9.0", "0.10.0"], &mixed).as_deref(),
        Some(
            "members are newer than key server `voice-ks-1` (0.9.0): `web-0` (0.10.0), `web-2` (0.10.0); upgrade the key servers first, or a rekey may fail"
        )
    );
    assert_eq!(
        said(&["0.10.0", "0.10.0"], &mixed),
        None,
        "no member is newer than the key servers"
    );
    assert_eq!(said(&[], &mixed), None, "no key server was queried");
    let unreadable = [("web-0", "")];
    assert_eq!(said(&["0.9.0"], &unreadable), None);
}

// GET VPN row 157
#[test]
fn a_member_too_old_for_what_is_asked_of_it_is_named_with_the_feature() {
    let said = |pods: &[(&str, &str)], more: &str, own: &str| {
        let status = of_member(pods, more, own);
        let condition = find(&status.conditions, SIDECAR_TOO_OLD)?;
        assert_eq!(condition.status, "True");
        Some(condition.message.clone())
    };
    let pods = [("web-0", "0.1.0"), ("web-1", "0.0.9"), ("web-2", "0.2.0")];
    let copies = "  multicastDelivery: HeadEndReplication\n";
    assert_eq!(
        said(&pods, copies, "").as_deref(),
        Some(
            "`multicastDelivery: HeadEndReplication` needs members of version 0.1.0: `web-1` (0.0.9); restart them"
        )
    );
    let direction =
        said(&pods, "", "  direction: InboundOptional\n").expect("the outdated member is reported");
    assert!(
        direction.contains("`direction: InboundOptional`"),
        "{direction}"
    );
    assert_eq!(said(&pods, "", ""), None, "no newer feature is configured");
    assert_eq!(
        said(&pods[..1], copies, ""),
        None,
        "the member is new enough"
    );
}

#[test]
fn a_group_names_pods_that_are_members_without_a_group_member() {
    let judge = |left_behind: &[&str]| {
        let members = Members {
            left_behind: left_behind.iter().map(|pod| (*pod).to_owned()).collect(),
            ..Members::default()
        };
        let status = with_members(&[], members);
        find(&status.conditions, PODS_LEFT_BEHIND).cloned()
    };
    let condition = judge(&["web-0", "web-1"]).expect("the condition exists");
    assert_eq!(condition.reason, "GroupMemberGone");
    assert!(
        condition.message.contains("`web-0`, `web-1`"),
        "{}",
        condition.message
    );
    assert_eq!(judge(&[]), None);
}

#[test]
fn no_certificate_for_reading_is_issued_while_a_key_server_takes_it_for_an_administrators() {
    let pod = |ordinal: usize| PodView {
        name: format!("voice-ks-{ordinal}"),
        uid: String::new(),
        address: None,
        template_hash: None,
        state: PodState::Ready,
        deleting: false,
        problem: None,
    };
    let mut observed = Observed::default();
    assert!(!observed.know_readers(), "there are no key servers");
    observed.pods = (0..2).map(|ordinal| (ordinal, pod(ordinal))).collect();
    observed.servers = BTreeMap::from([server(0, "2")]);
    assert!(!observed.know_readers(), "one key server has not responded");
    let (_, mut earlier) = server(1, "1");
    earlier.knows_readers = false;
    observed.servers.insert(1, earlier);
    assert!(!observed.know_readers());
    observed.servers.extend([server(1, "2")]);
    assert!(observed.know_readers());
}
