//! Tests how an eviction is reported by the evicted member and to the administrator.

use std::net::Ipv4Addr;
use std::process::Command;

use crds::key_server_config::KeyServerConfig;
use e2e::rig::resources::text_of;
use e2e::rig::{Rig, example};

use super::support::binaries::{program, run};
use super::support::eviction::{LIMIT, assert_cut_off};

#[test]
#[ignore = "needs root"]
fn an_evicted_member_is_not_ready_while_it_still_has_keys() {
    let rig = Rig::up(&example("quickstart.yaml"), "evicted", Some(2)).expect("lab");
    let node = rig.lab.node("m-1").expect("node").clone();
    let program = node.program.display().to_string();
    let status = rig.member("m-1").expect("status");
    assert_eq!(status["ready"], true);

    rig.evict("m-1").expect("evicted");
    let status = Rig::wait_for("the evicted member to report the eviction", LIMIT, || {
        let status = rig.member("m-1")?;
        let refused = status["groups"][0]["reason"] == "NotAuthorized";
        Ok((refused && status["ready"] == false).then_some(status))
    })
    .expect("not ready");
    let group = &status["groups"][0];
    assert_eq!(group["registered"], false);
    let why = status["notReady"].as_str().unwrap_or_default();
    assert!(why.contains("excluded from group"), "{status}");
    let keys = group["trafficKeys"].as_array().map_or(0, Vec::len);
    assert!(
        keys > 0,
        "existing keys must be kept for receiving until they expire: {status}"
    );

    let socket = node
        .control_socket
        .expect("the member has a control socket");
    let socket = socket.display().to_string();
    let asked = rig.run("m-1", &[&program, "probe", "ready", "--socket", &socket]);
    let refusal = asked.expect_err("the probe fails").to_string();
    assert!(refusal.contains("excluded from group"), "{refusal}");
    assert_eq!(rig.member("m-2").expect("status")["ready"], true);
}

#[test]
#[ignore = "needs root"]
fn a_key_server_on_all_addresses_evicts_and_the_command_reports_who_confirmed() {
    let alone = text_of("quickstart.yaml").replace("replicas: 3", "replicas: 1");
    let mut rig = Rig::up_text(&alone, "wildcard", Some(3)).expect("lab");
    let path = rig.lab.node("ks-0").expect("node").configuration.clone();
    let text = std::fs::read_to_string(&path).expect("configuration");
    let mut config: KeyServerConfig = serde_saphyr::from_str(&text).expect("valid");
    config.ike.addresses = Some(vec![Ipv4Addr::UNSPECIFIED.into()]);
    std::fs::write(&path, serde_saphyr::to_string(&config).expect("YAML")).expect("written");
    rig.kill("ks-0").expect("killed");
    rig.heal("ks-0").expect("serving");
    let command = |words: &[&str]| {
        let mut command = Command::new(program("kubectl-getvpn"));
        run(command.arg("lab").args(words).args(["--name", "wildcard"]))
    };
    Rig::wait_for("all members to register again", LIMIT, || {
        Ok((rig.registrations()? >= 6).then_some(()))
    })
    .expect("registered");

    let (code, text) = command(&["evict", "m-3"]);
    assert!(
        code == 0 && text.contains("2 of 2 members confirmed"),
        "{text}"
    );
    assert_cut_off(&rig, "m-3");

    // A firewall on the key server's host makes every send fail.
    let rules = "table inet host { chain out { type filter hook output priority 0; meta l4proto udp drop; }; }";
    rig.run("ks-0", &["nft", rules]).expect("rules");
    let (code, text) = command(&["rekey"]);
    assert!(
        code == 3 && text.contains("0 of 2 members confirmed"),
        "{text}"
    );
    let log = rig.lab.node("ks-0").expect("node").log_tail(200);
    assert!(log.contains("send_failed"), "{log}");
}
