//! Tests how an eviction is reported by the evicted member and to the administrator.

use std::net::Ipv4Addr;
use std::process::Command;

use crds::key_server_config::KeyServerConfig;
use e2e::rig::resources::read_example;
use e2e::rig::{Rig, example_path};

use super::support::binaries::{binary_path, run};
use super::support::eviction::{TIMEOUT, assert_cut_off};

#[test]
#[ignore = "needs root"]
fn an_evicted_member_is_not_ready_while_it_still_has_keys() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "evicted", Some(2)).expect("lab");
    let node = rig.lab.node("m-1").expect("node").clone();
    let binary = node.program.display().to_string();
    let status = rig.member_status("m-1").expect("status");
    assert_eq!(status["ready"], true);

    rig.evict("m-1").expect("evicted");
    let status = Rig::wait_for("the evicted member to report the eviction", TIMEOUT, || {
        let status = rig.member_status("m-1")?;
        let rejected = status["groups"][0]["reason"] == "NotAuthorized";
        Ok((rejected && status["ready"] == false).then_some(status))
    })
    .expect("not ready");
    let group = &status["groups"][0];
    assert_eq!(group["registered"], false);
    let reason = status["notReady"].as_str().unwrap_or_default();
    assert!(reason.contains("excluded from group"), "{status}");
    let keys = group["trafficKeys"].as_array().map_or(0, Vec::len);
    assert!(keys > 0, "existing keys must be kept for receiving until they expire: {status}");

    let socket = node.control_socket.expect("the member has a control socket");
    let socket = socket.display().to_string();
    let probe_result = rig.run("m-1", &[&binary, "probe", "ready", "--socket", &socket]);
    let error = probe_result.expect_err("the probe fails").to_string();
    assert!(error.contains("excluded from group"), "{error}");
    assert_eq!(rig.member_status("m-2").expect("status")["ready"], true);
}

#[test]
#[ignore = "needs root"]
fn key_server_on_wildcard_address_evicts_and_cli_reports_confirmations() {
    let single_server = read_example("quickstart.yaml").replace("replicas: 3", "replicas: 1");
    let mut rig = Rig::up_from_yaml(&single_server, "wildcard", Some(3)).expect("lab");
    let path = rig.lab.node("ks-0").expect("node").configuration.clone();
    let text = std::fs::read_to_string(&path).expect("configuration");
    let mut config: KeyServerConfig = serde_saphyr::from_str(&text).expect("valid");
    config.ike.addresses = Some(vec![Ipv4Addr::UNSPECIFIED.into()]);
    std::fs::write(&path, serde_saphyr::to_string(&config).expect("YAML")).expect("written");
    rig.kill("ks-0").expect("killed");
    rig.heal("ks-0").expect("serving");
    let command = |args: &[&str]| {
        let mut command = Command::new(binary_path("kubectl-getvpn"));
        run(command.arg("lab").args(args).args(["--name", "wildcard"]))
    };
    Rig::wait_for("all members to register again", TIMEOUT, || {
        Ok((rig.registrations()? >= 6).then_some(()))
    })
    .expect("registered");

    let (code, text) = command(&["evict", "m-3"]);
    assert!(code == 0 && text.contains("2 of 2 members confirmed"), "{text}");
    assert_cut_off(&rig, "m-3");

    // A firewall on the key server's host makes every send fail.
    let rules = "table inet host { chain out { type filter hook output priority 0; meta l4proto udp drop; }; }";
    rig.run("ks-0", &["nft", rules]).expect("rules");
    let (code, text) = command(&["rekey"]);
    assert!(code == 3 && text.contains("0 of 2 members confirmed"), "{text}");
    let log = rig.lab.node("ks-0").expect("node").log_tail(200);
    assert!(log.contains("send_failed"), "{log}");
}
