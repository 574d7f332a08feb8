//! The reference implementation in the place of a router whose key server's configuration was imported.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, root};
use testbed::address::NodeAddresses;

use super::{KEY, LIMIT, Running, peers};

const SAMPLE: &str = "../kubectl-getvpn/tests/cisco_ios/configurations/01-key-server-unicast.cfg";

#[test]
fn a_router_joins_an_imported_group_with_what_its_commands_say() {
    let Some(peers) = root().then(peers::peers).flatten() else {
        return;
    };
    let folder = tempfile::tempdir().expect("a temporary folder");
    let home = folder.path();
    let build = Command::new(peers.join("build.sh")).arg(home).output();
    assert!(build.expect("build.sh").status.success());

    // The core of the lab is the router.
    let link = NodeAddresses::key_server(0);
    let (server, own) = (link.ipv4.to_string(), link.gateway_ipv4.to_string());
    let programs = testbed::preflight::check().expect("programs");
    let import = Command::new(programs.plugin)
        .args(["import", "cisco-ios"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(SAMPLE))
        .args(["--keep-routers", "routers"])
        .args(["--key-server", &server, "--router", &own])
        .current_dir(home)
        .output()
        .expect("the plugin");
    assert!(import.status.success(), "{import:?}");
    let resources = String::from_utf8(import.stdout).expect("text");
    let read = |name: &str| fs::read_to_string(home.join("routers").join(name)).expect("written");
    let commands = read(&format!("router-{}.cfg", own.replace('.', "-")));
    let after = |words: &str| {
        let (_, rest) = commands.split_once(words).expect("a command");
        rest.split_whitespace().next().expect("a word")
    };

    let rig = Rig::up_text(&resources, "imported", Some(2)).expect("lab");
    let policy = serde_json::from_str(&read("getvpn-group.policy.json"));
    assert_eq!(rig.lab.groups[0].policy, policy.expect("a policy"));
    for node in rig.lab.key_servers() {
        let path = node.configuration.with_file_name("psk.yaml");
        let keys = fs::read_to_string(&path).expect("keys of the others");
        fs::write(&path, format!("{}\n{}", keys.trim_end(), read("psk.yaml"))).expect("written");
    }
    let configuration = fs::read_to_string(peers.join("config/member-1.conf"));
    let configuration = configuration
        .expect("a configuration")
        .replace("10.99.0.11", &own)
        .replace("10.99.0.1", after("\n server address ipv4 "))
        .replace(KEY, after("\ncrypto isakmp key "));
    fs::write(home.join("conf"), configuration).expect("written");
    // It refuses files that others can read.
    fs::set_permissions(home.join("conf"), Permissions::from_mode(0o600)).expect("our own file");
    let output = File::create(home.join("log")).expect("a log");
    let process = Command::new("ip")
        .args(["netns", "exec", &rig.lab.lab_name().core_namespace()])
        .arg(home.join("gdoid"))
        .args(["-n", "-d", "-p848", "-DA=99", "-ffifo", "-cconf"])
        .current_dir(home)
        .stdout(output.try_clone().expect("a second handle"))
        .stderr(output)
        .spawn();
    let _process = Running(process.expect("it starts"));
    let has_key_of_others = || {
        let spi = rig.active_spi("m-1").expect("it answers").expect("a key");
        // It writes no zeros in front.
        let digits = spi.trim_start_matches("0x").trim_start_matches('0');
        let found = Rig::wait_for("gdoid to have the key of the others", LIMIT, || {
            let log = fs::read(home.join("log"))?;
            let log = String::from_utf8_lossy(&log);
            Ok(log.contains(&format!("(0x{digits}) for sa")).then_some(()))
        });
        found.expect("in time");
    };
    has_key_of_others();
    let watch = rig.watch().expect("a capture");
    rig.rekey_and_wait(&RekeyRequest::default())
        .expect("a rekey");
    has_key_of_others();
    assert_eq!(rig.ping_all().expect("pings"), (2, 2));
    // The old list leaves SSH unencrypted: the question arrives, and the answer that no server listens.
    let ssh = format!(
        "LC_ALL=C timeout 20 bash -c ': </dev/tcp/{}/22' 2>&1; true",
        NodeAddresses::member(2).ipv4
    );
    let answer = rig.run("m-1", &["sh", "-c", &ssh]).expect("a shell");
    assert!(answer.contains("refused"), "{answer}");
    let report = watch.finish().expect("a report");
    assert!(report.is_clean() && report.raw_esp > 0, "{report:?}");
    assert_eq!(rig.member_rows().expect("rows").len(), 3);
}
