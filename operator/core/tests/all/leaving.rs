//! When the pods of a deleted GroupMember stop encrypting, and what new pods get before and after.

use std::time::Duration;

use crds::v1alpha1::{GroupMember, GroupMemberStatus, LeavingPhase, MemberPlacement};
use operator_core::cluster::member::{MemberInputs, plan_member};
use operator_core::cluster::{Object, Selection};
use operator_core::objects::conditions::find_condition;
use operator_core::pods::injection::{
    InjectionDecision, InjectionTemplate, NamespaceMark, ResourceIndex,
    decide_injection_in_marked_namespace,
};
use operator_core::resources::deletion::{
    CONDITION_LEAVING, NamespaceRecord, UNPROTECT_ANNOTATION, UNPROTECT_FINALIZER, needs_finalizer,
    plan_namespace_record,
};
use operator_core::traffic::ledgers::Ledgers;
use serde_json::{Value, json};

use crate::index::{Change, Cluster, group_member, parse, pod};

const EPOCH: &str = "1970-01-01T00:00:00Z";

/// Returns a GroupMember that was deleted at time zero, while its pods encrypted.
fn deleted_member(change: Change) -> GroupMember {
    let mut member = group_member(|_| ());
    member["metadata"]["deletionTimestamp"] = json!(EPOCH);
    member["metadata"]["finalizers"] = json!([UNPROTECT_FINALIZER]);
    member["spec"]["onDeletion"] = json!("Unprotect");
    member["status"] = json!({ "leaving": "Waiting", "migration": { "step": "Bidirectional", "sinceTime": EPOCH } });
    change(&mut member);
    parse(member)
}

/// The group has lost its rules, as it does if they are deleted first.
fn plan(
    cluster: &mut Cluster,
    seconds: u64,
    member: &GroupMember,
    peers: &[&GroupMember],
) -> GroupMemberStatus {
    cluster.now.since_epoch = Duration::from_secs(seconds);
    cluster.apply(Object::Member(Box::new(member.clone())));
    let inputs = MemberInputs {
        member,
        topic: None,
        registered: None,
        quota_conflict: None,
        is_certified: false,
        joined: &[],
        peers,
    };
    plan_member(&cluster.view(), &inputs, &mut Ledgers::default()).status
}

#[track_caller]
fn assert_waits_for(status: &GroupMemberStatus, text: &str) {
    let condition = find_condition(&status.conditions, CONDITION_LEAVING).expect("a condition");
    assert_eq!(status.leaving, Some(LeavingPhase::Waiting));
    assert!(condition.message.contains(text), "{}", condition.message);
}

#[test]
fn pods_that_are_pruned_too_do_not_step_back() {
    let mut cluster = Cluster::new();
    let member = deleted_member(|_| ());
    assert_waits_for(&plan(&mut cluster, 14, &member, &[]), "deleted too");
    assert_eq!(
        plan(&mut cluster, 15, &member, &[]).leaving,
        Some(LeavingPhase::StoppingEncryption)
    );

    cluster.apply(Object::Pod(parse(pod(3, |pod| {
        pod["metadata"]["deletionTimestamp"] = json!(EPOCH)
    }))));
    assert_waits_for(&plan(&mut cluster, 99, &member, &[]), "`web-3`");
}

#[test]
fn another_group_member_of_the_group_keeps_the_pods() {
    let mut cluster = Cluster::new();
    cluster.apply(Object::Member(Box::new(deleted_member(|_| ()))));
    let count =
        |cluster: &Cluster, name| cluster.view().pods(Selection::GroupMember("shop", name)).len();
    assert_eq!(count(&cluster, "web"), 1);

    cluster.apply(Object::Member(parse(group_member(|member| {
        member["metadata"]["name"] = json!("renamed")
    }))));
    assert_eq!([count(&cluster, "web"), count(&cluster, "renamed")], [0, 1]);
}

#[test]
fn the_deletion_waits_while_a_namespace_would_refuse_the_pods() {
    let mut cluster = Cluster::new();
    let edge = json!({
        "workload": "secret-db", "direction": "Inbound", "peerKind": "Workload", "peer": "shop/web",
        "protocolNumber": 6, "port": 5432, "treatment": "Encrypted", "bytes": 1,
    });
    let server: GroupMember = parse(json!({
        "metadata": { "namespace": "bank", "name": "db" },
        "spec": { "groupRef": { "namespace": "shop", "name": "wan" }, "outsiders": "Deny" },
        "status": { "traffic": { "sinceTime": EPOCH, "updateTime": EPOCH, "reporting": 1, "silent": 0, "edges": [edge] } },
    }));
    let status = plan(&mut cluster, 99, &deleted_member(|_| ()), &[&server]);
    assert_waits_for(&status, "`bank`");
    assert!(!json!(status).to_string().contains("secret-db"));

    let forced = deleted_member(|member| {
        member["metadata"]["annotations"] = json!({ UNPROTECT_ANNOTATION: "force" })
    });
    assert_eq!(
        plan(&mut cluster, 99, &forced, &[&server]).leaving,
        Some(LeavingPhase::StoppingEncryption)
    );
}

#[test]
fn the_deletion_waits_while_callers_forbid_plaintext() {
    let edge = json!({
        "workload": "app", "direction": "Outbound", "peerKind": "Workload", "peer": "shop/web",
        "protocolNumber": 6, "port": 80, "treatment": "Encrypted", "bytes": 1,
    });
    let traffic = json!({ "sinceTime": EPOCH, "updateTime": EPOCH, "reporting": 1, "silent": 0, "edges": [edge] });
    let plan_with = |limit: &str| {
        let caller: GroupMember = parse(json!({
            "metadata": { "namespace": "front", "name": "protected" },
            "spec": { "groupRef": { "namespace": "shop", "name": "wan" } },
            "status": { "outgoingPlaintext": limit, "traffic": traffic },
        }));
        plan(&mut Cluster::new(), 99, &deleted_member(|_| ()), &[&caller])
    };
    assert_waits_for(&plan_with("AllowPublic"), "have called them in the last hour: `front`");
    assert_eq!(plan_with("Allow").leaving, Some(LeavingPhase::StoppingEncryption));
}

#[test]
fn the_deletion_waits_while_the_group_denies_opting_out() {
    let mut cluster = Cluster::new();
    let mut plan_with = |except: &[&str]| {
        cluster.apply(Object::Group(parse(json!({
            "metadata": { "namespace": "shop", "name": "wan" },
            "spec": {
                "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": {},
                "optOut": { "mode": "Deny", "except": except },
            },
            "status": { "encryptedNamespaces": ["shop"] },
        }))));
        plan(&mut cluster, 99, &deleted_member(|_| ()), &[])
    };
    assert_waits_for(&plan_with(&[]), "`spec.optOut.except`");
    assert_eq!(plan_with(&["shop"]).leaving, Some(LeavingPhase::StoppingEncryption));
}

#[test]
fn only_pods_that_have_left_let_new_pods_start_unencrypted() {
    let waiting = deleted_member(|_| ());
    assert!(needs_finalizer(&waiting, false));
    // Its namespace or its CRD is being deleted.
    assert!(!needs_finalizer(&waiting, true));
    assert_eq!(plan_namespace_record(&waiting, [&waiting]), None);

    let left = deleted_member(|member| member["status"]["leaving"] = json!("Left"));
    let staying = parse(group_member(|_| ()));
    assert!(!needs_finalizer(&left, false));
    assert_eq!(plan_namespace_record(&left, [&left]), Some(NamespaceRecord::HasLeft));
    assert_eq!(plan_namespace_record(&left, [&left, &staying]), None);
    assert_eq!(plan_namespace_record(&staying, []), Some(NamespaceRecord::Joins));
}

#[test]
fn a_pod_in_a_marked_namespace_waits_for_its_group_member_or_its_group() {
    let template = InjectionTemplate { node_agents: true, ..crate::injection::template() };
    let decide = |members: &[GroupMember], placement, has_left, change: Change| {
        let catalog = ResourceIndex::new(
            &[] as &[crds::v1alpha1::GetVpnGroup],
            &[] as &[crds::v1alpha1::SecurityAssociation],
            members,
        );
        let mut pod = pod(3, |pod| pod["metadata"]["annotations"] = Value::Null);
        change(&mut pod);
        match decide_injection_in_marked_namespace(
            &pod,
            &catalog,
            &template,
            NamespaceMark { placement, has_left },
        ) {
            InjectionDecision::Inject(mutation) => {
                format!("waits for {}", mutation.members.join(","))
            }
            InjectionDecision::Reject(notice) => notice.reason.as_str().to_owned(),
            other => format!("{other:?}"),
        }
    };
    let node = MemberPlacement::Node;
    let sidecar = MemberPlacement::Sidecar;
    assert_eq!(decide(&[], node, false, |_| ()), "waits for protected");
    assert_eq!(decide(&[], sidecar, false, |_| ()), "NotProtected");
    assert_eq!(decide(&[], node, true, |_| ()), "NotSelected");
    let opt_out: Change = |pod| pod["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
    assert_eq!(decide(&[], sidecar, false, opt_out), "NotSelected");

    let on_node = parse(group_member(|member| member["spec"]["placement"] = json!("Node")));
    assert_eq!(decide(&[on_node], node, true, |_| ()), "waits for web");
    assert_eq!(decide(&[parse(group_member(|_| ()))], sidecar, false, |_| ()), "GroupNotFound");
}
