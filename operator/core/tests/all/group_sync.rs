//! Tests the order of the requests that give key servers a group's policy.

use crds::policy::GroupPolicy;
use crds::v1alpha1::GetVpnGroup;
use operator_core::cluster::group::GroupMemory;
use operator_core::cluster::group::sync::{PolicySync, Request, SyncOutcome, matches_stored_group};
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::objects::status_writes::needs_precondition;
use serde_json::json;

use crate::group_status::server_status;
use crate::index::{Cluster, parse};
use crate::support::{association, group, load, permit, policy};

/// Returns the requests to key servers that have lost their state, and whether the policy is
/// active then.
fn list_requests(evicted: &[&str], accepts: fn(&GroupPolicy) -> bool) -> (Vec<&'static str>, bool) {
    let rules = permit("all", "10.0.0.0/8");
    let manifests = [group("voice", 1, ""), association("own", "voice", 1, &[&rules], "")];
    let policy = policy(&manifests);
    let mut group = load(&manifests[0]).groups.remove(0);
    group.status = parse(json!({ "evicted": { "formation": "old", "identities": evicted } }));
    let mut primary = server_status(0, "Primary", 5);
    primary.formation = Some("new".to_owned());
    let mut observed = ObservedKeyServers { servers: [(0, primary)].into(), ..Default::default() };
    let mut memory = GroupMemory::default();
    let mut sync = PolicySync::new(&group, Some(&policy), Vec::new(), &mut observed, &mut memory);
    let cluster = Cluster::new();
    let status = json!({
        "name": "voice", "groupId": 1, "epoch": 0, "generation": 1, "policyRevision": 1,
        "trafficKeys": [], "rekeys": {}, "members": 0, "senderIdsUsed": 0, "senderIdsCapacity": 0,
        "pseudotimeMs": 0,
    });
    let mut requests = Vec::new();
    while let Some(request) = sync.next_request(&cluster.view(), None) {
        requests.push(match request {
            Request::ReadPolicy => {
                sync.handle_policy(policy.closed());
                "read"
            }
            Request::PutPolicy(put) => {
                let response = accepts(&put).then(|| parse(status.clone()));
                sync.handle_put(response.ok_or_else(|| "invalid".to_owned()));
                if put.is_closed() { "close" } else { "open" }
            }
            Request::RestoreEvictions(_) => "restore",
            Request::RetireHost(_) => "retire",
        });
    }
    let mut outcome = SyncOutcome::default();
    sync.finish(&mut outcome);
    (requests, outcome.policy_active == Some(true))
}

#[test]
fn empty_key_servers_open_only_after_the_evictions() {
    assert_eq!(list_requests(&[], |_| true), (vec!["open"], true));
    let expected = vec!["close", "restore", "read", "open"];
    assert_eq!(list_requests(&["FQDN:stolen"], |_| true), (expected, true));
    assert_eq!(list_requests(&["FQDN:stolen"], |put| !put.is_closed()), (vec!["close"], false));
}

#[test]
fn an_outdated_status_cannot_erase_the_record_of_evictions() {
    let status =
        |formation, members| json!({ "evicted": { "formation": formation }, "members": members });
    assert!(needs_precondition(&status("old", 1), &status("new", 1)));
    assert!(!needs_precondition(&status("old", 1), &status("old", 2)));
}

#[test]
fn recreated_group_with_new_id_does_not_match_old_group() {
    let group = |name, spec| -> GetVpnGroup {
        parse(json!({ "metadata": { "name": name }, "spec": spec }))
    };
    let host = group("host", json!({ "groupID": 1, "keyServers": {} }));
    assert!(matches_stored_group(&host, "host", 1));
    assert!(!matches_stored_group(&host, "host", 2));
    let from = json!({ "groupRef": { "name": "host" } });
    let guest = group("guest", json!({ "groupID": 2, "keyServersFrom": from }));
    assert!(matches_stored_group(&guest, "host", 2));
    assert!(!matches_stored_group(&guest, "other", 2));
}
