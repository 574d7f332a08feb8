//! Tests a group imported from a Cisco IOS key server configuration. The Python GDOI peer stands in
//! for the router.

use std::fs;
use std::path::Path;
use std::process::Command;

use crds::admin::request::RekeyRequest;
use e2e::gdoi_peer::GdoiPeer;
use e2e::rig::Rig;
use testbed::address::NodeAddresses;

const SAMPLE_CONFIG: &str =
    "../kubectl-getvpn/tests/cisco_ios/configurations/01-key-server-unicast.cfg";

#[test]
#[ignore = "needs root and python3-cryptography"]
fn router_joins_imported_group_with_generated_commands() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let work_dir = directory.path();

    // The router runs in the lab's core network namespace.
    let link = NodeAddresses::for_key_server(0);
    let server = link.ipv4.to_string();
    let router_address = link.gateway_ipv4.to_string();
    let binaries = testbed::preflight::check_host_requirements().expect("programs");
    let import = Command::new(binaries.plugin)
        .args(["import", "cisco-ios"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(SAMPLE_CONFIG))
        .args(["--keep-routers", "routers"])
        .args(["--key-server", &server, "--router", &router_address])
        .current_dir(work_dir)
        .output()
        .expect("the plugin");
    assert!(import.status.success(), "{import:?}");
    let resources = String::from_utf8(import.stdout).expect("text");
    let read =
        |name: &str| fs::read_to_string(work_dir.join("routers").join(name)).expect("written");
    let commands = read(&format!("router-{}.cfg", router_address.replace('.', "-")));
    let word_after = |prefix: &str| {
        let (_, rest) = commands.split_once(prefix).expect("a command");
        rest.split_whitespace().next().expect("a word")
    };

    let rig = Rig::up_from_yaml(&resources, "imported", Some(2)).expect("lab");
    let policy = serde_json::from_str(&read("getvpn-group.policy.json"));
    assert_eq!(rig.lab.groups[0].policy, policy.expect("a policy"));
    for node in rig.lab.key_servers() {
        let path = node.configuration.with_file_name("psk.yaml");
        let keys = fs::read_to_string(&path).expect("the existing pre-shared keys");
        fs::write(&path, format!("{}\n{}", keys.trim_end(), read("psk.yaml"))).expect("written");
    }
    let router = GdoiPeer::start_member(
        &rig.lab.name.core_router_netns_name(),
        link.gateway_ipv4,
        word_after("\n server address ipv4 "),
        1234,
        word_after("\ncrypto isakmp key "),
    );
    let router = router.expect("the GDOI peer starts");
    let wait_for_group_key = || {
        let spi = rig.active_spi("m-1").expect("the member status").expect("a key");
        let spi = u32::from_str_radix(spi.trim_start_matches("0x"), 16).expect("an SPI");
        router.wait_for_key(spi).expect("the key");
    };
    wait_for_group_key();
    let watch = rig.start_audit().expect("a capture");
    rig.rekey_and_wait(&RekeyRequest::default()).expect("a rekey");
    wait_for_group_key();
    assert_eq!(rig.ping_all().expect("pings"), (2, 2));
    // The imported ACL exempts SSH from encryption. A refused connection shows that both the SYN
    // and the RST got through.
    let ssh = format!(
        "LC_ALL=C timeout 20 bash -c ': </dev/tcp/{}/22' 2>&1; true",
        NodeAddresses::for_member(2).ipv4
    );
    let output = rig.run("m-1", &["sh", "-c", &ssh]).expect("a shell");
    assert!(output.contains("refused"), "{output}");
    let report = watch.finish().expect("a report");
    assert!(report.has_passed_audit() && report.raw_esp > 0, "{report:?}");
    assert_eq!(rig.member_rows().expect("rows").len(), 3);
}
