//! Tests policy changes while the affected flows carry traffic.

use std::time::Duration;

use crds::policy::{GroupPolicy, SecurityAssociationPolicy};
use e2e::rig::Rig;
use e2e::rig::resources::{read_example, with_members};
use testbed::admin::LabAdminClient;

const TIMEOUT: Duration = Duration::from_secs(120);
const ICMP: u8 = 1;
const UDP: u8 = 17;
const PACKETS_PER_SECOND: u32 = 1_000;

/// Returns the quickstart resources with a rule that encrypts only ICMP.
fn icmp_only_resources() -> String {
    read_example("quickstart.yaml").replacen("protocol: Any", "protocol: ICMP", 1)
}

/// Returns a copy of the policy's first SA that matches UDP, optionally restricted to one
/// destination port.
fn udp_association(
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

fn put_policy(rig: &Rig, policy: &GroupPolicy) {
    let admin = LabAdminClient::new(&rig.lab.name).expect("credentials");
    // Retry, because an election can leave the outcome unknown. Putting the same policy again has
    // no effect.
    Rig::wait_for("the policy to be accepted", TIMEOUT, || {
        let accepted = admin.call_primary_key_server(&rig.lab, &policy.name, async |client| {
            client.put_group(policy).await
        })?;
        Ok(Some(accepted))
    })
    .expect("the policy is accepted");
}

/// Returns the actions of the group's rules in a member's access list, in order. Skips the member's
/// local bypass entries, whose action is `clear`.
fn group_actions(rig: &Rig, member: &str) -> Vec<String> {
    let status = rig.member_status(member).expect("status");
    let list = status["accessList"].as_array().cloned().unwrap_or_default();
    list.iter()
        .map(|entry| entry["action"].as_str().unwrap_or_default().to_owned())
        .filter(|action| action != "clear")
        .collect()
}

/// Waits until the access lists of both members have the `expected` actions.
fn wait_for_actions(rig: &Rig, expected: &[&str]) {
    for member in ["m-1", "m-2"] {
        let description = format!("{member} to apply the new access list");
        Rig::wait_for(&description, TIMEOUT, || {
            Ok((group_actions(rig, member) == expected).then_some(()))
        })
        .expect("the access list is active");
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn flow_moves_from_plaintext_through_two_sas_and_back_without_loss() {
        let text = with_members(&icmp_only_resources(), &[("branch", 2, "")]);
        let rig = Rig::up_from_yaml(&text, "policy", None).expect("lab");
        let registrations = rig.registrations().expect("status");
        let first = rig.lab.groups[0].policy.clone();
        assert_eq!(first.security_associations[0].rules[0].protocol, Some(ICMP));
        wait_for_actions(&rig, &["encrypt"]);

        let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
        let traffic = rig.start_traffic("m-1", "m-2", PACKETS_PER_SECOND).expect("traffic");
        let wait_for_packets = |count: u64| {
            let until = traffic.received() + count;
            Rig::wait_for("traffic", TIMEOUT, || Ok((traffic.received() >= until).then_some(())))
                .expect("traffic");
        };
        wait_for_packets(100);
        let mut second = first.clone();
        let all = udp_association(&first, "datagrams", 50, None);
        second.security_associations.insert(0, all);
        put_policy(&rig, &second);
        wait_for_actions(&rig, &["encrypt", "encrypt"]);
        wait_for_packets(100);
        let mut third = second.clone();
        let one_port = udp_association(&first, "one-port", 10, Some(20_000));
        third.security_associations.insert(0, one_port);
        put_policy(&rig, &third);
        wait_for_actions(&rig, &["encrypt", "encrypt", "encrypt"]);
        wait_for_packets(100);
        put_policy(&rig, &first);
        wait_for_actions(&rig, &["encrypt"]);
        // Packets already queued in the data path are still encrypted and may leave after the first
        // plaintext packets, so keep sending.
        wait_for_packets(PACKETS_PER_SECOND.into());

        let report = traffic.stop().expect("traffic");
        let packets = recording.finish().expect("capture");
        for name in ["m-1", "m-2"] {
            let state = rig.member_status(name).expect("status");
            println!("{name}: {} {}", state["drops"], state["guard"]["drops"]);
        }
        assert_eq!(report.lost(), 0, "{report:?}");
        assert_eq!(rig.registrations().expect("status"), registrations);
        let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4.into();
        let source = address("m-1");
        let destination = address("m-2");
        let esp_flags: Vec<bool> = packets
            .iter()
            .filter(|packet| packet.is_between(source, destination))
            .map(|packet| packet.esp)
            .collect();
        let encrypted = esp_flags.iter().filter(|esp| **esp).count();
        assert!(encrypted >= 200, "{encrypted} of {}", esp_flags.len());
        assert_eq!((esp_flags.first(), esp_flags.last()), (Some(&false), Some(&false)));
    }
}
