//! Tests key servers that restart with stale or empty volumes. No nonce may repeat, and evicted
//! members must stay evicted.

use std::path::PathBuf;
use std::process::Command;

use crds::admin::request::RecoverRequest;
use e2e::rig::{Rig, example_path};
use tempfile::TempDir;
use testbed::admin::LabAdminClient;

use super::support::eviction::{TIMEOUT, assert_cut_off};

const KEY_SERVERS: [&str; 3] = ["ks-0", "ks-1", "ks-2"];

fn volume_path(rig: &Rig, key_server: &str) -> PathBuf {
    let node = rig.lab.node(key_server).expect("node");
    node.configuration.with_file_name("data")
}

/// Copies the volumes of `key_servers`, stopping one server at a time so that the cluster keeps its
/// quorum.
fn snapshot(rig: &mut Rig, key_servers: &[&str]) -> TempDir {
    let snapshots = tempfile::tempdir().expect("directory");
    for name in key_servers {
        rig.kill(name).expect("killed");
        copy_dir(volume_path(rig, name), snapshots.path().join(name));
        rig.heal(name).expect("serving");
    }
    snapshots
}

/// Kills these key servers and starts them from their snapshots.
fn restore(rig: &mut Rig, snapshots: &TempDir, key_servers: &[&str]) {
    for name in key_servers {
        rig.kill(name).expect("killed");
        std::fs::remove_dir_all(volume_path(rig, name)).expect("removed");
        copy_dir(snapshots.path().join(name), volume_path(rig, name));
    }
    start_key_servers(rig, key_servers);
}

fn start_key_servers(rig: &mut Rig, key_servers: &[&str]) {
    for name in key_servers {
        rig.start(name).expect("started");
    }
    for name in key_servers {
        rig.heal(name).expect("serving");
    }
}

fn copy_dir(from: PathBuf, to: PathBuf) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.expect("cp").success());
}

fn restart_member(rig: &mut Rig, member: &str) {
    rig.kill(member).expect("killed");
    let ready = |status: &serde_json::Value| status["ready"] == true;
    rig.start_until(member, "the member to be ready", ready).expect("ready");
}

/// Waits until the key servers list `m-3` as evicted. Asserts that it is cut off, and that it is
/// rejected when it registers again.
fn assert_still_evicted(rig: &mut Rig) {
    let admin = LabAdminClient::new(&rig.lab.name).expect("admin");
    let group = rig.group();
    Rig::wait_for("the eviction to be listed", TIMEOUT, || {
        let listed = admin.call_primary_key_server(&rig.lab, &group, async |client| {
            client.evicted(&group).await
        })?;
        Ok((listed.len() == 1).then_some(()))
    })
    .expect("m-3 is evicted");
    assert_cut_off(rig, "m-3");
    rig.kill("m-3").expect("killed");
    let is_rejected = |status: &serde_json::Value| status["groups"][0]["reason"] == "NotAuthorized";
    rig.start_until("m-3", "m-3 to be rejected", is_rejected).expect("refused");
}

#[test]
#[ignore = "needs root"]
fn an_eviction_survives_old_snapshots_of_two_key_servers() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "restore-two", Some(3)).expect("lab");
    let restored = ["ks-0", "ks-1"];
    let snapshots = snapshot(&mut rig, &restored);
    let watch = rig.start_audit().expect("capture");
    rig.evict("m-3").expect("evicted");
    assert_cut_off(&rig, "m-3");

    // The third key server stays up, so the restored servers replicate its Raft log.
    restore(&mut rig, &snapshots, &restored);
    assert_still_evicted(&mut rig);

    // The third key server is down while the restored servers elect a primary. It repeats the
    // eviction when it returns.
    rig.kill_key_servers().expect("killed");
    restore(&mut rig, &snapshots, &restored);
    start_key_servers(&mut rig, &["ks-2"]);
    assert_still_evicted(&mut rig);
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");
}

#[test]
#[ignore = "needs root"]
fn members_register_again_after_all_volumes_were_lost_and_can_be_evicted() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "restore-none", Some(3)).expect("lab");
    let watch = rig.start_audit().expect("capture");
    rig.kill_key_servers().expect("killed");
    for name in KEY_SERVERS {
        std::fs::remove_dir_all(volume_path(&rig, name)).expect("removed");
        std::fs::create_dir(volume_path(&rig, name)).expect("created");
    }
    start_key_servers(&mut rig, &KEY_SERVERS);
    let admin = LabAdminClient::new(&rig.lab.name).expect("admin");
    let policy = &rig.lab.groups[0].policy;
    let put = admin.call_primary_key_server(&rig.lab, &policy.name, async |client| {
        client.put_group(policy).await
    });
    put.expect("accepted");
    Rig::wait_for("all members to register again", TIMEOUT, || {
        Ok((rig.member_rows()?.len() == 3).then_some(()))
    })
    .expect("registered");
    rig.evict("m-3").expect("evicted");
    assert_cut_off(&rig, "m-3");
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn old_snapshots_of_all_key_servers_repeat_no_nonce_and_lose_no_packet() {
        let mut rig =
            Rig::up(&example_path("quickstart.yaml"), "restore-all", Some(4)).expect("lab");
        let snapshots = snapshot(&mut rig, &KEY_SERVERS);
        let watch = rig.start_audit().expect("capture");
        // `m-1` gets a new Sender-ID here, which the snapshots do not contain.
        restart_member(&mut rig, "m-1");
        assert_eq!(rig.ping_all().expect("ping"), (12, 12));
        let before = rig.active_spi("m-1").expect("status");
        let streams = [("m-1", "m-3"), ("m-3", "m-4"), ("m-4", "m-1")];
        let streams = streams.map(|(from, to)| rig.start_traffic(from, to, 200).expect("traffic"));

        rig.kill_key_servers().expect("killed");
        restore(&mut rig, &snapshots, &KEY_SERVERS);
        restart_member(&mut rig, "m-2");
        let pinged = rig.ping_all().expect("ping");
        let reports = streams.map(|stream| stream.stop().expect("traffic"));
        let audit = watch.finish().expect("capture");
        println!("{audit:?}\n{reports:?}");
        assert!(audit.has_passed_audit() && audit.esp_in_udp > 0, "{audit:?}");
        assert_eq!(pinged, (12, 12));
        assert!(reports.iter().all(|it| it.sent > 0 && it.lost() == 0), "{reports:?}");
        assert_ne!(rig.active_spi("m-1").expect("status"), before);
    }

    #[test]
    #[ignore = "needs root"]
    fn recovery_from_one_key_server_repeats_no_nonce_and_loses_no_packet() {
        let mut rig = Rig::up(&example_path("quickstart.yaml"), "recover", Some(3)).expect("lab");
        let watch = rig.start_audit().expect("capture");
        rig.evict("m-3").expect("evicted");
        assert_cut_off(&rig, "m-3");
        let before = rig.active_spi("m-1").expect("status");
        let streams = [("m-1", "m-2"), ("m-2", "m-1")]
            .map(|(from, to)| rig.start_traffic(from, to, 200).expect("traffic"));
        for name in ["ks-1", "ks-2"] {
            rig.kill(name).expect("killed");
            std::fs::remove_dir_all(volume_path(&rig, name)).expect("removed");
        }
        for name in ["ks-1", "ks-2"] {
            rig.start(name).expect("started");
        }
        let log = &rig.lab.node("ks-0").expect("node").log;
        Rig::wait_for("the survivor to report the loss", TIMEOUT, || {
            Ok(std::fs::read_to_string(log)?.contains("majority_lost").then_some(()))
        })
        .expect("reported");
        // The client contacts ks-0 first.
        let admin = LabAdminClient::new(&rig.lab.name).expect("admin");
        admin
            .call_primary_key_server(&rig.lab, &rig.group(), async |client| {
                client.recover(&RecoverRequest::default()).await
            })
            .expect("accepted");
        for name in KEY_SERVERS {
            rig.heal(name).expect("serving");
        }
        for member in ["m-1", "m-2"] {
            Rig::wait_for("new keys", 2 * TIMEOUT, || {
                Ok((rig.active_spi(member)? != before).then_some(()))
            })
            .expect("replaced");
        }
        assert_still_evicted(&mut rig);
        let reports = streams.map(|stream| stream.stop().expect("traffic"));
        let audit = watch.finish().expect("capture");
        println!("{audit:?}\n{reports:?}");
        assert!(audit.has_passed_audit() && audit.esp_in_udp > 0, "{audit:?}");
        assert!(reports.iter().all(|it| it.sent > 0 && it.lost() == 0), "{reports:?}");
    }
}
