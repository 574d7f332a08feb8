//! Checks that members that miss rekeys recover automatically.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, example_path};
use testbed::network::{self, PartitionScope};

const TIMEOUT: Duration = Duration::from_secs(240);

fn group_counter(rig: &Rig, member: &str, name: &str) -> u64 {
    rig.member_status(member).expect("status")["groups"][0][name].as_u64().expect("a number")
}

/// Returns the kernel's source filter for a multicast address on a member. An empty set means that
/// any source is accepted.
fn multicast_sources(rig: &Rig, member: &str, multicast_address: Ipv4Addr) -> BTreeSet<Ipv4Addr> {
    let table =
        rig.run(member, &["cat", "/proc/net/mcfilter"]).expect("the multicast source filter table");
    let address = |field: &str| -> Option<Ipv4Addr> {
        let number = u32::from_str_radix(field.strip_prefix("0x")?, 16);
        number.ok().map(Ipv4Addr::from)
    };
    let source = |line: &str| {
        // Skip the interface index and name.
        let mut fields = line.split_whitespace().skip(2);
        let group = address(fields.next()?)?;
        let source = address(fields.next()?)?;
        (group == multicast_address).then_some(source)
    };
    table.lines().filter_map(source).collect()
}

// GET VPN row 41
#[test]
#[ignore = "needs root"]
fn unresponsive_member_is_removed_and_rejoins_after_partition_heals() {
    let rig = e2e::rig::up_scaled("quickstart.yaml", "ejected", Some(3), "0.006").expect("lab");
    // Query the key servers, because a partitioned member cannot know whether it is still listed.
    let wait_until_listed = |listed: bool| {
        let state = if listed { "listed" } else { "dropped" };
        Rig::wait_for(&format!("m-2 to be {state}"), TIMEOUT, || {
            let rows = rig.member_rows()?;
            let found = rows.iter().any(|row| row.identity.contains("m-2."));
            Ok((found == listed).then_some(()))
        })
        .expect(state);
    };
    wait_until_listed(true);
    let before = group_counter(&rig, "m-2", "registrations");
    let cut = || PartitionScope::Node("m-2");
    network::add_partition(&rig.lab.name, cut()).expect("cut");
    for _ in 0..3 {
        rig.rekey(&RekeyRequest::default()).expect("rekey");
        Rig::wait_for("the rekey to be over", TIMEOUT, || {
            let last = rig.primary()?.1.last_rekey;
            Ok(last.is_some_and(|last| last.complete).then_some(()))
        })
        .expect("delivered");
    }
    wait_until_listed(false);
    network::remove_partition(&rig.lab.name, cut()).expect("healed");
    wait_until_listed(true);
    // The member receives the registration response only after the key servers have listed it.
    Rig::wait_for("m-2 to complete its registration", TIMEOUT, || {
        Ok((group_counter(&rig, "m-2", "registrations") > before).then_some(()))
    })
    .expect("registered");
    // With such short timers, another member may also have been removed in the meantime. Wait for
    // it to rejoin too.
    Rig::wait_for("all members to reach each other", TIMEOUT, || {
        Ok((rig.ping_all()? == (6, 6)).then_some(()))
    })
    .expect("ping");
}

#[test]
#[ignore = "needs root"]
fn member_reregisters_after_address_change() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "moved", Some(2)).expect("lab");
    let addresses = rig.lab.node("m-2").expect("node").addresses;
    let new = Ipv4Addr::from(u32::from(addresses.ipv4) + 7);
    let gateway = addresses.gateway_ipv4;
    for line in [
        format!("ip address add {new}/24 dev eth0"),
        format!("ip route replace default via {gateway} dev eth0 src {new}"),
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        rig.run("m-2", &words).expect(&line);
    }
    Rig::wait_for("rekeys to be sent to its new address", TIMEOUT, || {
        let rows = rig.member_rows()?;
        Ok(rows.iter().any(|row| row.address.ip() == new).then_some(()))
    })
    .expect("registered");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
}

mod alone {
    use super::*;

    // GET VPN rows 40, 92, 98
    #[test]
    #[ignore = "needs root"]
    fn member_without_multicast_reregisters_before_key_expiry_without_loss() {
        // The scaled key lifetime is 3600 s * 0.012 = 43.2 s. The member then registers at least about
        // two seconds before its peers switch to a key that it lacks, which leaves time for an
        // election.
        let rig = e2e::rig::up_scaled("multicast.yaml", "deaf", None, "0.012").expect("lab");
        rig.run(
        "m-2",
        &[
            "nft",
            "table ip deaf { chain in { type filter hook prerouting priority -300; ip daddr 239.192.0.1 drop; }; }",
        ],
    )
    .expect("rules");
        let registrations = |name: &str| group_counter(&rig, name, "registrations");
        let before: Vec<u64> =
            ["m-1", "m-2", "m-3"].iter().map(|name| registrations(name)).collect();
        let rekeys = group_counter(&rig, "m-2", "rekeysAccepted");
        let watch = rig.start_audit().expect("capture");
        let traffic = rig.start_traffic("m-1", "m-2", 500).expect("traffic");
        Rig::wait_for("the member without multicast to register again, twice", TIMEOUT, || {
            Ok((registrations("m-2") >= before[1] + 2).then_some(()))
        })
        .expect("registration");
        let report = traffic.stop().expect("traffic");
        let audit = watch.finish().expect("capture");
        assert_eq!(report.lost(), 0, "{report:?}");
        assert!(audit.has_passed_audit(), "{audit:?}");
        assert_eq!(
            group_counter(&rig, "m-2", "rekeysAccepted"),
            rekeys,
            "m-2 must not receive any rekey"
        );
        // The example has `sources: KeyServers`.
        let key_servers: BTreeSet<Ipv4Addr> =
            rig.lab.key_servers().map(|node| node.addresses.ipv4).collect();
        let address = Ipv4Addr::new(239, 192, 0, 1);
        for (name, before) in [("m-1", before[0]), ("m-3", before[2])] {
            assert_eq!(
                registrations(name),
                before,
                "{name} must get its keys by multicast without registering again"
            );
            assert!(group_counter(&rig, name, "rekeysAccepted") >= 2, "{name}");
            assert_eq!(multicast_sources(&rig, name, address), key_servers, "{name}");
        }
    }
}
