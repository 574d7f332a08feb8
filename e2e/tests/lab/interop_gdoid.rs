//! Cisco's reference implementation of GDOI as one more member of a group.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, root};

#[path = "../../../gdoi/tests/all/support/peers.rs"]
pub(crate) mod peers;

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: &str = "docs/how-to/routers.md";
const KEY: &str = "a-secret-for-tests";

/// The resources that the page for users has.
fn resources() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(PAGE);
    let text = fs::read_to_string(page).expect("the page");
    let (_, block) = text.split_once("```yaml\n").expect("a block");
    block.split_once("```").expect("its end").0.to_owned()
}

/// A process that ends with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_reference_implementation_gets_the_keys_of_all_others_and_follows_rekeys() {
    let Some(peers) = root().then(peers::peers).flatten() else {
        return;
    };
    let folder = tempfile::tempdir().expect("a temporary folder");
    let build = Command::new(peers.join("build.sh"))
        .arg(folder.path())
        .output();
    assert!(build.expect("build.sh").status.success());

    let rig = Rig::up_text(&resources(), "gdoid", Some(2)).expect("lab");
    let (primary, _) = rig.primary().expect("a primary");
    let server = rig.lab.node(&primary).expect("it").addresses.ipv4;
    let server = server.to_string();
    let route = rig.run("core", &["ip", "route", "get", &server]);
    let route = route.expect("a way to it");
    let mut words = route.split(' ').skip_while(|word| *word != "src");
    let own = words.nth(1).expect("an address of the core");

    let digits = hex::encode(KEY);
    let entry = format!("- identity: {{ type: Address, value: {own} }}\n  key: {digits}\n");
    for node in rig.lab.key_servers() {
        let path = node.configuration.with_file_name("psk.yaml");
        let keys = fs::read_to_string(&path).expect("keys of the others");
        fs::write(&path, format!("{}\n{entry}", keys.trim_end())).expect("written");
    }

    let configuration = fs::read_to_string(peers.join("config/member-1.conf"));
    let configuration = configuration
        .expect("a configuration")
        .replace("10.99.0.11", own)
        .replace("10.99.0.1", &server)
        .replace("1234", "200");
    let path = folder.path().join("conf");
    fs::write(&path, configuration).expect("written");
    // It refuses files that others can read.
    fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("our own file");
    let log = folder.path().join("log");
    let output = File::create(&log).expect("a log");
    let program = folder.path().join("gdoid");
    let core = rig.lab.lab_name().core_namespace();
    let process = Command::new("ip")
        .args(["netns", "exec", &core])
        .arg(program)
        .args(["-n", "-d", "-p848", "-DA=99", "-ffifo", "-cconf"])
        .current_dir(folder.path())
        .stdout(output.try_clone().expect("a second handle"))
        .stderr(output)
        .spawn();
    let _process = Running(process.expect("it starts"));
    let logged = |words: &str| {
        let what = format!("gdoid to say {words:?}");
        let found = Rig::wait_for(&what, LIMIT, || {
            let log = fs::read(&log)?;
            Ok(String::from_utf8_lossy(&log).contains(words).then_some(()))
        });
        found.unwrap_or_else(|error| {
            let log = fs::read(&log).expect("a log");
            panic!("{error}\n{}", String::from_utf8_lossy(&log))
        });
    };
    let has_key_of_others = || {
        let spi = rig.active_spi("m-1").expect("it answers").expect("a key");
        // It writes no zeros in front.
        let digits = spi.trim_start_matches("0x").trim_start_matches('0');
        logged(&format!("(0x{digits}) for sa"));
    };
    logged("DONE WITH PHASE 2");
    has_key_of_others();
    rig.rekey_and_wait(&RekeyRequest::default())
        .expect("a rekey");
    logged("SENT ACK of SEQ # 1");
    logged("DONE WITH REKEY (RECEIVE)");
    has_key_of_others();
    assert_eq!(rig.member_rows().expect("rows").len(), 3);
}
