//! Tests policy changes while the affected flows carry traffic.

use std::time::Duration;

use crds::policy::{GroupPolicy, SecurityAssociationPolicy};
use e2e::rig::Rig;
use e2e::rig::resources::{text_of, with_members};
use testbed::admin::Admin;

const LIMIT: Duration = Duration::from_secs(120);
const ICMP: u8 = 1;
const UDP: u8 = 17;
const RATE: u32 = 1_000;

/// Returns the quickstart resources with a rule that encrypts only ICMP.
fn pings_only() -> String {
    text_of("quickstart.yaml").replacen(
        "action: Permit\n",
        "action: Permit\n      protocol: ICMP\n",
        1,
    )
}

/// Returns a copy of the policy's first SA that matches UDP, optionally restricted to one
/// destination port.
fn datagrams(
    policy: &GroupPolicy,
    name: &str,
    order: u16,
    port: Option<u16>,
) -> SecurityAssociationPolicy {
    let mut association = policy.security_associations[0].clone();
    name.clone_into(&mut association.name);
    association.order = order;
    association.rules[0].protocol = Some(UDP);
    association.rules[0].destination_ports = port.map(|port| (port, port)).into_iter().collect();
    association
}

fn put(rig: &Rig, policy: &GroupPolicy) {
    let admin = Admin::new(rig.lab.lab_name()).expect("credentials");
    // Retry, because an election can leave the outcome unknown. Putting the same policy again has
    // no effect.
    Rig::wait_for("the policy to be accepted", LIMIT, || {
        let accepted = admin.group_call(&rig.lab, &policy.name, async |client| {
            client.put_group(policy).await
        })?;
        Ok(Some(accepted))
    })
    .expect("the policy is accepted");
}

/// Returns the actions of the group's rules in a member's access list, in order. Skips the member's
/// local bypass entries, whose action is `clear`.
fn actions(rig: &Rig, member: &str) -> Vec<String> {
    let status = rig.member(member).expect("status");
    let list = status["accessList"].as_array().cloned().unwrap_or_default();
    list.iter()
        .map(|entry| entry["action"].as_str().unwrap_or_default().to_owned())
        .filter(|action| action != "clear")
        .collect()
}

/// Waits until the access lists of both members have the `expected` actions.
fn settle(rig: &Rig, wanted: &[&str]) {
    for member in ["m-1", "m-2"] {
        let what = format!("{member} to apply the new access list");
        Rig::wait_for(&what, LIMIT, || {
            Ok((actions(rig, member) == wanted).then_some(()))
        })
        .expect("the access list is active");
    }
}

#[test]
#[ignore = "needs root"]
fn a_flow_goes_from_clear_to_encrypted_to_another_key_and_back_without_loss() {
    let text = with_members(&pings_only(), &[("branch", 2, "")]);
    let rig = Rig::up_text(&text, "policy", None).expect("lab");
    let registrations = rig.registrations().expect("status");
    let first = rig.lab.groups[0].policy.clone();
    assert_eq!(first.security_associations[0].rules[0].protocol, Some(ICMP));
    settle(&rig, &["encrypt"]);

    let recording = rig.record().expect("capture");
    let traffic = rig.traffic("m-1", "m-2", RATE).expect("traffic");
    let pass = |count: u64| {
        let until = traffic.received() + count;
        Rig::wait_for("traffic", LIMIT, || {
            Ok((traffic.received() >= until).then_some(()))
        })
        .expect("traffic");
    };
    pass(100);
    let mut second = first.clone();
    let all = datagrams(&first, "datagrams", 50, None);
    second.security_associations.insert(0, all);
    put(&rig, &second);
    settle(&rig, &["encrypt", "encrypt"]);
    pass(100);
    let mut third = second.clone();
    let one_port = datagrams(&first, "one-port", 10, Some(20_000));
    third.security_associations.insert(0, one_port);
    put(&rig, &third);
    settle(&rig, &["encrypt", "encrypt", "encrypt"]);
    pass(100);
    put(&rig, &first);
    settle(&rig, &["encrypt"]);
    // Packets already queued in the data path are still encrypted and may leave after the first
    // plaintext packets, so keep sending.
    pass(RATE.into());

    let report = traffic.stop().expect("traffic");
    let seen = recording.finish().expect("capture");
    for name in ["m-1", "m-2"] {
        let state = rig.member(name).expect("status");
        println!("{name}: {} {}", state["drops"], state["guard"]["drops"]);
    }
    assert_eq!(report.lost(), 0, "{report:?}");
    assert_eq!(rig.registrations().expect("status"), registrations);
    let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4.into();
    let (one, other) = (address("m-1"), address("m-2"));
    let ways: Vec<bool> = seen
        .iter()
        .filter(|packet| packet.is_between(one, other))
        .map(|packet| packet.esp)
        .collect();
    let encrypted = ways.iter().filter(|esp| **esp).count();
    assert!(encrypted >= 200, "{encrypted} of {}", ways.len());
    assert_eq!((ways.first(), ways.last()), (Some(&false), Some(&false)));
}
