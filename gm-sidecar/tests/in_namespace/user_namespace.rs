//! Starts a member as a node agent does on a rootless node, in a container with a user namespace.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use test_support::wait_until;

/// Copies both programs and their libraries, and writes the runtime's default `config.json`.
const PREPARE: &str = r#"mkdir -p rootfs/usr/sbin rootfs/proc rootfs/sys rootfs/dev rootfs/state; mkdir -m 777 state
    cp "$0" "$(command -v nft)" rootfs/usr/sbin
    ldd rootfs/usr/sbin/* | grep -o '/[^ ]*lib[^ :]*' | sort -u | xargs cp --parents -Lt rootfs; runc spec"#;
const START: &str = r#"runc --root runc create --pid-file pid "$0" >log 2>&1
    nsenter --target "$(cat pid)" --net sh -c 'ip link add eth0 up type veth; ip address add 192.0.2.1/24 dev eth0'
    runc --root runc start "$0""#;

struct Container {
    directory: tempfile::TempDir,
    name: String,
}

impl Container {
    fn run(&self, script: &str, argument: &str) -> bool {
        let mut shell = Command::new("sh");
        shell.current_dir(&self.directory).args(["-ec", script, argument]).stdin(Stdio::null());
        shell.status().expect("a shell").success()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.run(r#"runc --root runc delete --force "$0""#, &self.name);
    }
}

#[test]
#[ignore = "needs root and runc"]
fn a_member_in_a_user_namespace_gets_as_far_as_enrolling() {
    let directory = tempfile::tempdir().expect("a directory");
    let container = Container { directory, name: format!("getvpn-test-{}", std::process::id()) };
    let path = container.directory.path();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("set");
    assert!(container.run(PREPARE, env!("CARGO_BIN_EXE_gm-sidecar")));

    let file = path.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&file).expect("read")).expect("JSON");
    let capabilities =
        ["NET_ADMIN", "NET_RAW", "SETGID", "SETUID", "SYS_ADMIN"].map(|name| format!("CAP_{name}"));
    let settings = [
        "POD_NAME=a",
        "POD_NAMESPACE=b",
        "POD_UID=c",
        "STATE=/state",
        "INTERFACES=eth0",
        "FAILURE_MODE=FailClosed",
    ];
    let mut environment = Vec::from(settings.map(|setting| format!("GETVPN_{setting}")));
    environment.push("PATH=/usr/sbin".to_owned());
    config["process"] = json!({
        "args": ["gm-sidecar", "pod"], "cwd": "/", "env": environment, "user": { "uid": 0, "gid": 0 },
        "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
    });
    let state = json!({ "destination": "/state", "source": path.join("state"), "type": "bind", "options": ["rbind"] });
    config["mounts"].as_array_mut().expect("a list").push(state);
    let linux = &mut config["linux"];
    linux["namespaces"].as_array_mut().expect("a list").push(json!({ "type": "user" }));
    for field in ["uidMappings", "gidMappings"] {
        linux[field] = json!([{ "containerID": 0, "hostID": 200_000, "size": 65_536 }]);
    }
    fs::write(file, config.to_string()).expect("written");

    let read_log = || fs::read_to_string(path.join("log")).unwrap_or_default();
    assert!(container.run(START, &container.name), "{}", read_log());
    wait_until("the member to enrol", || {
        let log = read_log();
        assert!(!log.contains("panicked"), "{log}");
        log.contains("enrol")
    });
}
