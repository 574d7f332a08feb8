//! Tests members that get their keys by GDOI, both from getvpn key servers and from the Python GDOI
//! key server.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crds::admin::request::RekeyRequest;
use e2e::gdoi_peer::{DEFAULT_PSK, GdoiPeer};
use e2e::rig::Rig;
use e2e::traffic::Traffic;
use serde_json::{Value, json};
use testbed::state::Node;

use crate::support::pki::{KeyType, TestCa};

const TIMEOUT: Duration = Duration::from_secs(60);
const MEMBERS: [&str; 2] = ["m-1", "m-2"];

/// Returns the first YAML block of a how-to guide.
fn yaml_from_guide(name: &str) -> String {
    let pages = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/how-to");
    let text = fs::read_to_string(pages.join(name)).expect("the page");
    let (_, block) = text.split_once("```yaml\n").expect("a block");
    block.split_once("```").expect("a closing code fence").0.to_owned()
}

fn address(rig: &Rig, node: &str) -> String {
    let node = rig.lab.node(node).expect("a node");
    node.addresses.ipv4.to_string()
}

fn group_status(rig: &Rig, member: &str) -> Value {
    rig.member_status(member).expect("status")["groups"][0].take()
}

/// Restarts a member with the GDOI guide's configuration, and waits until its group status
/// satisfies `condition`. A non-empty `overrides` replaces the guide's `allowClear` section.
fn restart_with_gdoi(
    rig: &mut Rig,
    member: &str,
    group_id: u32,
    overrides: &str,
    condition: fn(&Value) -> bool,
) {
    rig.kill(member).expect("killed");
    let servers = rig.lab.key_servers();
    let servers = servers.map(|node| format!("\"{}:848\"", node.addresses.ipv4));
    let servers = servers.collect::<Vec<_>>().join(", ");
    let node = rig.lab.node(member).expect("a member");
    let socket = node.control_socket.as_ref().expect("a socket").display();
    let mut text = yaml_from_guide("gdoi-key-servers.md")
        .replace("name: edge", &format!("name: {member}\ncontrolSocket: {socket}"))
        .replace("groupID: 1234", &format!("groupID: {group_id}"))
        .replace("\"192.0.2.10:848\", \"192.0.2.11:848\"", &servers);
    if !overrides.is_empty() {
        let allowed = text.find("allowClear").expect("it")..text.find("groups:").expect("it");
        text.replace_range(allowed, overrides);
    }
    fs::write(&node.configuration, text).expect("written");
    let key = node.configuration.with_file_name("psk.key");
    fs::write(key, hex::encode(DEFAULT_PSK)).expect("written");
    rig.start_until(member, "a GDOI registration result", |status| condition(&status["groups"][0]))
        .expect("the member starts");
    rig.lab.save().expect("the lab state is saved");
    assert_eq!(group_status(rig, member)["protocol"], "GDOI");
}

fn join_with_gdoi(rig: &mut Rig, group_id: u32) {
    for member in MEMBERS {
        restart_with_gdoi(rig, member, group_id, "", |it| it["registered"] == true);
        rig.heal(member).expect("ready");
    }
}

/// Runs `steps` while traffic flows between `pairs`. Asserts that no packet is lost or unencrypted,
/// and that at least `min_spis` SPIs are used.
fn run_under_traffic(rig: &Rig, pairs: &[(&str, &str)], min_spis: usize, steps: impl FnOnce()) {
    let watch = rig.start_audit().expect("capture");
    let start = |(from, to): &(&str, &str)| rig.start_traffic(from, to, 200).expect("traffic");
    let flows: Vec<Traffic> = pairs.iter().map(start).collect();
    steps();
    for flow in flows {
        let report = flow.stop().expect("traffic");
        println!("{report:?}");
        assert!(report.sent > 0 && report.lost() == 0 && report.rejected == 0, "{report:?}");
    }
    let audit = watch.finish().expect("capture");
    println!("{audit:?}");
    assert!(audit.has_passed_audit() && audit.raw_esp > 0 && audit.spis >= min_spis, "{audit:?}");
}

#[test]
#[ignore = "needs root"]
fn member_registers_by_certificate_and_reports_unaccepted_key_server() {
    let mut rig =
        Rig::up_from_yaml(&yaml_from_guide("routers.md"), "pull-rsa", Some(2)).expect("lab");
    let ca = TestCa::new();
    let certify = |node: &Node, name: &str, change: &dyn Fn(&mut Value, Value)| {
        let issued = ca.issue(name, KeyType::Rsa);
        for (file, text) in
            [("rsa.crt", issued.pem()), ("rsa.key", issued.key_pem()), ("rsa-ca.crt", ca.pem())]
        {
            fs::write(node.configuration.with_file_name(file), text).expect("written");
        }
        let text = fs::read_to_string(&node.configuration).expect("the configuration file");
        let mut document: Value = serde_saphyr::from_str(&text).expect("YAML");
        document["identity"] = json!({ "type": "FQDN", "value": name });
        change(
            &mut document,
            json!({ "chainFile": "rsa.crt", "keyFile": "rsa.key", "trustFile": "rsa-ca.crt" }),
        );
        fs::write(&node.configuration, document.to_string()).expect("written");
    };
    rig.kill_key_servers().expect("killed");
    let servers: Vec<Node> = rig.lab.key_servers().cloned().collect();
    for node in &servers {
        certify(node, "ks.example", &|it, files| it["authentication"]["certificate"] = files);
    }
    for node in &servers {
        rig.start(&node.name).expect("started");
    }
    for (member, key_server, expected_error) in [
        ("m-1", "ks.example", ""),
        ("m-2", "other.example", "failed to authenticate the key server: "),
    ] {
        rig.kill(member).expect("killed");
        certify(
            rig.lab.node(member).expect("a member"),
            &format!("{member}.example"),
            &|it, files| {
                it["groups"][0] = json!({
                    "groupID": 200,
                    "protocol": "GDOI",
                    "keyServers": it["groups"][0]["keyServers"],
                    "keyServerIdentities": [{ "type": "FQDN", "value": key_server }],
                    "authentication": { "certificate": files },
                });
            },
        );
        rig.start_until(member, "a GDOI registration result", |status| match expected_error {
            "" => status["groups"][0]["registered"] == true,
            _ => status["groups"][0]["lastError"].to_string().contains(expected_error),
        })
        .expect(member);
    }
    rig.lab.save().expect("the lab state is saved");
    let proposal = group_status(&rig, "m-1")["proposal"].take();
    assert_eq!(proposal, group_status(&rig, "m-1")["proposals"][0]);
    assert_eq!(group_status(&rig, "m-2")["reason"], "AuthenticationFailed");
    rig.primary().expect("a primary");
    let listed = || {
        let rows = rig.member_rows()?;
        Ok(rows.iter().any(|it| it.gdoi && it.identity == "FQDN:m-1.example").then_some(()))
    };
    Rig::wait_for("the member in the list", TIMEOUT, listed)
        .expect("the member is listed by its FQDN");
}

/// Replaces the getvpn key servers with `peer.py`, which listens on the address of `node` and sends
/// a new TEK every three seconds.
fn start_third_party_key_server(rig: &Rig, node: &str, cipher: &str) -> GdoiPeer {
    rig.kill_key_servers().expect("killed");
    let namespace = &rig.lab.node(node).expect("a node").namespace;
    let arguments = ["key-server", &address(rig, node), "3", cipher];
    GdoiPeer::start(namespace, "peer.py", &arguments).expect("peer.py starts")
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn traffic_is_dropped_if_third_party_policy_needs_unsupported_cipher() {
    let mut rig =
        Rig::up_from_yaml(&yaml_from_guide("routers.md"), "pull-cbc", Some(2)).expect("lab");
    let _server = start_third_party_key_server(&rig, "ks-0", "cbc");
    restart_with_gdoi(&mut rig, "m-1", 1234, "failureMode: FailOpen\n", |it| {
        it["lastError"].as_str().is_some_and(|it| it.contains("AES-CBC"))
    });
    assert_eq!(group_status(&rig, "m-1")["reason"], "PolicyUnusable");
    let watch = rig.start_audit().expect("capture");
    let flow = rig.start_traffic("m-1", "m-2", 500).expect("traffic");
    let tried = || Ok((flow.sent() > 200).then_some(()));
    Rig::wait_for("packets", TIMEOUT, tried).expect("sent");
    let report = flow.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit() && report.received == 0, "{report:?} {audit:?}");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn gdoi_and_gikev2_members_follow_rekeys_across_failover() {
        let mut rig =
            Rig::up_from_yaml(&yaml_from_guide("routers.md"), "pull-own", Some(3)).expect("lab");
        for node in rig.lab.key_servers() {
            let path = node.configuration.with_file_name("psk.yaml");
            let mut keys = fs::read_to_string(&path).expect("the existing pre-shared keys");
            for member in MEMBERS {
                let member_address = address(&rig, member);
                let key_hex = hex::encode(DEFAULT_PSK);
                let entry = format!(
                    "- identity: {{ type: Address, value: {member_address} }}\n  key: {key_hex}\n"
                );
                keys = format!("{}\n{entry}", keys.trim_end());
            }
            fs::write(&path, keys).expect("written");
        }
        join_with_gdoi(&mut rig, 200);
        assert_eq!(group_status(&rig, "m-3")["protocol"], "G-IKEv2");
        let pairs = [("m-1", "m-2"), ("m-2", "m-3"), ("m-3", "m-1")];
        run_under_traffic(&rig, &pairs, 2, || {
            let rekey = || rig.rekey_and_wait(&RekeyRequest::default());
            rekey().expect("a rekey");
            let (primary, _) = rig.primary().expect("a primary");
            rig.kill(&primary).expect("killed");
            rekey().expect("a rekey of the next primary");
        });
        for member in MEMBERS {
            let group = group_status(&rig, member);
            assert_eq!(group["registrations"], 1, "{group}");
            assert!(group["rekeysAccepted"].as_u64() >= Some(2), "{group}");
        }
    }

    #[test]
    #[ignore = "needs root and python3-cryptography"]
    fn members_follow_multicast_rekeys_of_third_party_key_server() {
        let mut rig =
            Rig::up_from_yaml(&yaml_from_guide("routers.md"), "pull-theirs", Some(2)).expect("lab");
        // Use the second key server's address, so that members have to fail over from the first.
        let server = start_third_party_key_server(&rig, "ks-1", "gcm");
        join_with_gdoi(&mut rig, 1234);
        let next_key = || {
            let before = rig.active_spi("m-1").expect("status");
            let changed = || {
                let now = rig.active_spi("m-1")?;
                Ok((now != before && now == rig.active_spi("m-2")?).then_some(()))
            };
            Rig::wait_for("the next key", TIMEOUT, changed).expect("a rekey");
        };
        // The Python key server does not retransmit rekeys, so a member may miss one while joining the
        // multicast group. Wait until both members agree on a key.
        next_key();
        run_under_traffic(&rig, &[("m-1", "m-2"), ("m-2", "m-1")], 5, || {
            // The Python key server replaces the KEK before every third TEK, so five rekeys include a
            // KEK change.
            (0..5).for_each(|_| next_key());
        });
        for member in MEMBERS {
            let group = group_status(&rig, member);
            assert!(group["rekeysAccepted"].as_u64() >= Some(5), "{group}");
            let log = rig.lab.node(member).expect("a member").log_tail(1000);
            assert!(log.contains("new_rekey_sa=true"), "{log}");
        }
        let log = server.log();
        assert!(log.contains("acknowledgement: good") && !log.contains("BAD"), "{log}");
    }
}
