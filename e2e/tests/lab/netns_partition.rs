//! Tests network partitions that drop packets silently.

use std::time::Duration;

use anyhow::Context;
use crds::admin::request::RekeyRequest;
use crds::admin::status::{GroupStatus, ServerRole};
use e2e::rig::resources::text_of;
use e2e::rig::{Rig, example};
use testbed::admin::Admin;
use testbed::network::{self, Cut};
use testbed::node_control;
use testbed::state::Node;

const LIMIT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs root"]
fn a_primary_that_is_cut_off_gives_way_and_follows_when_it_is_back() {
    let mut rig = Rig::up(&example("quickstart.yaml"), "cutprimary", Some(2)).expect("lab");
    let registrations = rig.registrations().expect("status");
    let watch = rig.watch().expect("capture");
    let traffic = rig.traffic("m-1", "m-2", 2_000).expect("traffic");
    let (old, before) = rig.primary().expect("primary");

    network::partition(rig.lab.lab_name(), Cut::Node(&old)).expect("cut");
    let (new, _) = Rig::wait_for("another primary", LIMIT, || {
        let (name, group) = rig.primary()?;
        Ok((name != old).then_some((name, group)))
    })
    .expect("fail-over");
    // The remaining key servers can rekey without the partitioned key server.
    rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");

    rig.heal(&old).expect("heal");
    let admin = Admin::new(rig.lab.lab_name()).expect("administrator");
    let node = rig.lab.node(&old).expect("node").clone();
    Rig::wait_for("the old primary to follow", LIMIT, || {
        let status = admin.status(&node)?;
        let (leader, group) = rig.primary()?;
        let same = status
            .groups
            .iter()
            .any(|own| own.generation == group.generation);
        // If the old primary leads again, the final assertion decides whether that is acceptable.
        let follows = status.role == ServerRole::Secondary || leader == old;
        Ok((same && follows).then_some(()))
    })
    .expect("the old primary catches up");
    let (still, after) = rig.primary().expect("primary");
    assert!(after.generation > before.generation);

    let report = traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    // A gap in the traffic shows that the machine stalled, which can cause an extra election. The
    // election timeout is 500 ms, and the heartbeat interval is 150 ms.
    let stood_still = report.longest_gap > Duration::from_millis(300);
    // The election winner transfers leadership if the third key server has a higher priority.
    let priority = |name: &str| rig.lab.node(name).expect("node").priority;
    let handed_over = still != old && priority(&still) > priority(&new);
    assert!(
        still == new || handed_over || stood_still,
        "a returning key server must not displace the primary: {still} leads after {new}, {report:?}"
    );
    assert_eq!(report.lost(), 0, "{report:?}");
    assert!(audit.is_clean(), "{audit:?}");
    assert_eq!(rig.registrations().expect("status"), registrations);
}

#[test]
#[ignore = "needs root"]
fn a_key_server_without_the_others_mints_nothing() {
    let mut rig = Rig::up(&example("quickstart.yaml"), "minority", Some(2)).expect("lab");
    let (primary, before) = rig.primary().expect("primary");
    let others: Vec<String> = rig
        .lab
        .key_servers()
        .map(|node| node.name.clone())
        .filter(|name| *name != primary)
        .collect();
    for other in &others {
        network::partition(rig.lab.lab_name(), Cut::Node(other)).expect("cut");
    }
    // A rekey on the isolated key server must fail, even if it still considers itself the primary.
    let admin = Admin::new(rig.lab.lab_name()).expect("administrator");
    let left = rig.lab.node(&primary).expect("node").clone();
    let group = rig.group();
    let refused = admin.call(&[&left], Duration::from_secs(5), async |client| {
        client.rekey(&group, &RekeyRequest::default()).await
    });
    assert!(refused.is_err(), "{refused:?}");
    let status = Rig::wait_for("the key server to report NoQuorum", LIMIT, || {
        let status = admin.status(&left)?;
        Ok((status.role == ServerRole::NoQuorum).then_some(status))
    })
    .expect("no quorum");
    let keys = |status: &crds::admin::status::GroupStatus| -> Vec<String> {
        status
            .traffic_keys
            .iter()
            .map(|key| key.spi.clone())
            .collect()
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
fn two_of_five_key_servers_give_a_member_the_old_keys_and_all_come_together_again() {
    let text = text_of("quickstart.yaml").replace("replicas: 3", "replicas: 5");
    let mut rig = Rig::up_text(&text, "split", Some(2)).expect("lab");
    let (primary, _) = rig.primary().expect("primary");
    let admin = Admin::new(rig.lab.lab_name()).expect("administrator");
    let servers: Vec<Node> = rig.lab.key_servers().cloned().collect();
    let mut apart: Vec<Node> = servers.clone();
    apart.retain(|node| node.name != primary);
    apart.truncate(2);
    let group = |node: &Node| -> anyhow::Result<(ServerRole, GroupStatus)> {
        let status = admin.status(node)?;
        let group = status.groups.into_iter().next().context("a group")?;
        Ok((status.role, group))
    };
    for node in &apart {
        Rig::wait_for("Sender-IDs to be reserved", LIMIT, || {
            Ok((group(node)?.1.sender_ids_set_aside > 0).then_some(()))
        })
        .expect("set aside");
    }
    let watch = rig.watch().expect("capture");
    // Partition two key servers and `m-2` from the other three key servers. Traffic between members
    // still passes.
    let alone = |name: &str| apart.iter().any(|node| node.name == name);
    let ends = || servers.iter().map(|node| node.name.as_str());
    for inner in ends().filter(|name| alone(name)).chain(["m-2"]) {
        for outer in ends().filter(|name| !alone(name)) {
            network::partition(rig.lab.lab_name(), Cut::Pair(inner, outer)).expect("cut");
        }
    }
    rig.kill("m-2").expect("kill");
    for node in &apart {
        Rig::wait_for("the key server to report NoQuorum", LIMIT, || {
            Ok((group(node)?.0 == ServerRole::NoQuorum).then_some(()))
        })
        .expect("no quorum");
    }
    rig.start("m-2").expect("start");
    node_control::wait_serving(&rig.lab, "m-2", LIMIT).expect("registered by the minority");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    let registered = Rig::wait_for(
        "both minority key servers to report their registrations",
        LIMIT,
        || {
            let mut registered = 0;
            for node in &apart {
                registered += group(node)?.1.members_without_quorum;
            }
            Ok(Some(registered))
        },
    )
    .expect("status");
    // The member registered with one minority key server, or with both if the first responded late.
    assert!((1..=2).contains(&registered), "{registered}");

    // The majority can still rekey.
    rig.rekey(&RekeyRequest::default()).expect("rekey");
    network::join_all(rig.lab.lab_name()).expect("join");
    Rig::wait_for("one set of keys everywhere", LIMIT, || {
        let (_, leading) = rig.primary()?;
        let mut same = rig.active_spi("m-1")? == rig.active_spi("m-2")?;
        for node in &apart {
            let (role, own) = group(node)?;
            // A key server of the former minority may be the primary by now.
            same &= role != ServerRole::NoQuorum
                && own.generation == leading.generation
                && own.members_without_quorum == 0;
        }
        let known = rig.member_rows()?.len() == 2;
        let follows = !rig.member("m-2")?["groups"][0]["rekeySaRemainingSeconds"].is_null();
        Ok((same && known && follows).then_some(()))
    })
    .expect("the key servers converge");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    let audit = watch.finish().expect("capture");
    assert!(audit.is_clean(), "{audit:?}");
}
