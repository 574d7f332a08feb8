//! Tests network partitions that drop packets silently.

use std::time::Duration;

use anyhow::Context;
use crds::admin::request::RekeyRequest;
use crds::admin::status::{GroupStatus, ServerRole};
use e2e::rig::resources::read_example;
use e2e::rig::{Rig, example_path};
use testbed::admin::LabAdminClient;
use testbed::network::{self, PartitionScope};
use testbed::node_control;
use testbed::state::Node;

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs root"]
fn key_server_without_quorum_creates_no_keys() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "minority", Some(2)).expect("lab");
    let (primary, before) = rig.primary().expect("primary");
    let others: Vec<String> = rig
        .lab
        .key_servers()
        .map(|node| node.name.clone())
        .filter(|name| *name != primary)
        .collect();
    for other in &others {
        network::add_partition(&rig.lab.name, PartitionScope::Node(other)).expect("cut");
    }
    // A rekey on the isolated key server must fail, even if it still considers itself the primary.
    let admin = LabAdminClient::new(&rig.lab.name).expect("administrator");
    let isolated = rig.lab.node(&primary).expect("node").clone();
    let group = rig.group();
    let result = admin.send_request(&[&isolated], Duration::from_secs(5), async |client| {
        client.rekey(&group, &RekeyRequest::default()).await
    });
    assert!(result.is_err(), "{result:?}");
    let status = Rig::wait_for("the key server to report NoQuorum", TIMEOUT, || {
        let status = admin.fetch_status(&isolated)?;
        Ok((status.role == ServerRole::NoQuorum).then_some(status))
    })
    .expect("no quorum");
    let keys = |status: &crds::admin::status::GroupStatus| -> Vec<String> {
        status.traffic_keys.iter().map(|key| key.spi.clone()).collect()
    };
    assert_eq!(keys(&status.groups[0]), keys(&before), "no new key");
    // Members keep using their existing keys.
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    for other in &others {
        rig.heal(other).expect("heal");
    }
    rig.rekey(&RekeyRequest::default()).expect("rekey");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
}

#[test]
#[ignore = "needs root"]
fn minority_partition_serves_existing_keys_and_converges_after_healing() {
    let text = read_example("quickstart.yaml").replace("replicas: 3", "replicas: 5");
    let mut rig = Rig::up_from_yaml(&text, "split", Some(2)).expect("lab");
    let (primary, _) = rig.primary().expect("primary");
    let admin = LabAdminClient::new(&rig.lab.name).expect("administrator");
    let servers: Vec<Node> = rig.lab.key_servers().cloned().collect();
    let mut minority: Vec<Node> = servers.clone();
    minority.retain(|node| node.name != primary);
    minority.truncate(2);
    let group = |node: &Node| -> anyhow::Result<(ServerRole, GroupStatus)> {
        let status = admin.fetch_status(node)?;
        let group = status.groups.into_iter().next().context("a group")?;
        Ok((status.role, group))
    };
    for node in &minority {
        Rig::wait_for("Sender-IDs to be reserved", TIMEOUT, || {
            Ok((group(node)?.1.sender_ids_set_aside > 0).then_some(()))
        })
        .expect("set aside");
    }
    let watch = rig.start_audit().expect("capture");
    // Partition two key servers and `m-2` from the other three key servers. Traffic between members
    // still passes.
    let in_minority = |name: &str| minority.iter().any(|node| node.name == name);
    let server_names = || servers.iter().map(|node| node.name.as_str());
    for inner in server_names().filter(|name| in_minority(name)).chain(["m-2"]) {
        for outer in server_names().filter(|name| !in_minority(name)) {
            network::add_partition(&rig.lab.name, PartitionScope::Pair(inner, outer)).expect("cut");
        }
    }
    rig.kill("m-2").expect("kill");
    for node in &minority {
        Rig::wait_for("the key server to report NoQuorum", TIMEOUT, || {
            Ok((group(node)?.0 == ServerRole::NoQuorum).then_some(()))
        })
        .expect("no quorum");
    }
    rig.start("m-2").expect("start");
    node_control::wait_ready(&rig.lab, "m-2", TIMEOUT).expect("registered by the minority");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    let registered =
        Rig::wait_for("both minority key servers to report their registrations", TIMEOUT, || {
            let mut registered = 0;
            for node in &minority {
                registered += group(node)?.1.members_without_quorum;
            }
            Ok(Some(registered))
        })
        .expect("status");
    // The member registered with one minority key server, or with both if the first responded late.
    assert!((1..=2).contains(&registered), "{registered}");

    // The majority can still rekey.
    rig.rekey(&RekeyRequest::default()).expect("rekey");
    network::remove_all_partitions(&rig.lab.name).expect("join");
    Rig::wait_for("one set of keys everywhere", TIMEOUT, || {
        let (_, primary_group) = rig.primary()?;
        let mut in_sync = rig.active_spi("m-1")? == rig.active_spi("m-2")?;
        for node in &minority {
            let (role, local_group) = group(node)?;
            // A key server of the former minority may be the primary by now.
            in_sync &= role != ServerRole::NoQuorum
                && local_group.generation == primary_group.generation
                && local_group.members_without_quorum == 0;
        }
        let known = rig.member_rows()?.len() == 2;
        let follows = !rig.member_status("m-2")?["groups"][0]["rekeySaRemainingSeconds"].is_null();
        Ok((in_sync && known && follows).then_some(()))
    })
    .expect("the key servers converge");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn partitioned_primary_steps_down_and_rejoins_as_secondary() {
        let mut rig =
            Rig::up(&example_path("quickstart.yaml"), "cutprimary", Some(2)).expect("lab");
        let registrations = rig.registrations().expect("status");
        let watch = rig.start_audit().expect("capture");
        let traffic = rig.start_traffic("m-1", "m-2", 2_000).expect("traffic");
        let (old, before) = rig.primary().expect("primary");

        network::add_partition(&rig.lab.name, PartitionScope::Node(&old)).expect("cut");
        let (new, _) = Rig::wait_for("another primary", TIMEOUT, || {
            let (name, group) = rig.primary()?;
            Ok((name != old).then_some((name, group)))
        })
        .expect("fail-over");
        // The remaining key servers can rekey without the partitioned key server.
        rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");

        rig.heal(&old).expect("heal");
        let admin = LabAdminClient::new(&rig.lab.name).expect("administrator");
        let node = rig.lab.node(&old).expect("node").clone();
        Rig::wait_for("the old primary to follow", TIMEOUT, || {
            let status = admin.fetch_status(&node)?;
            let (leader, group) = rig.primary()?;
            let in_sync =
                status.groups.iter().any(|local_group| local_group.generation == group.generation);
            // If the old primary leads again, the final assertion decides whether that is acceptable.
            let follows = status.role == ServerRole::Secondary || leader == old;
            Ok((in_sync && follows).then_some(()))
        })
        .expect("the old primary catches up");
        let (final_primary, after) = rig.primary().expect("primary");
        assert!(after.generation > before.generation);

        let report = traffic.stop().expect("traffic");
        let audit = watch.finish().expect("capture");
        // A gap in the traffic shows that the machine stalled, which can cause an extra election. The
        // election timeout is 500 ms, and the heartbeat interval is 150 ms.
        let machine_stalled = report.max_gap > Duration::from_millis(300);
        // The election winner transfers leadership if the third key server has a higher priority.
        let priority = |name: &str| rig.lab.node(name).expect("node").priority;
        let handed_over = final_primary != old && priority(&final_primary) > priority(&new);
        assert!(
            final_primary == new || handed_over || machine_stalled,
            "a returning key server must not displace the primary: {final_primary} leads after {new}, {report:?}"
        );
        assert_eq!(report.lost(), 0, "{report:?}");
        assert!(audit.has_passed_audit(), "{audit:?}");
        assert_eq!(rig.registrations().expect("status"), registrations);
    }
}
