//! Tests the lab as an unprivileged user.
//!
//! The tests need root to switch to that user and to mount a private `/dev/net/tun`, so that the
//! host's device keeps its mode.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use e2e::rig::example_path;
use tempfile::TempDir;

use crate::support::binaries::{binary_path, run};

const UNPRIVILEGED_UID: u32 = 65_534;

/// The user's working directory. It contains copies of the binaries, because the originals may be
/// readable only by root.
struct UserHome {
    directory: TempDir,
    tun_mode: &'static str,
}

impl UserHome {
    fn new(tun_mode: &'static str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        fs::set_permissions(directory.path(), Permissions::from_mode(0o777)).expect("a mode");
        for name in ["kubectl-getvpn", "keyserver", "gm-sidecar"] {
            fs::copy(binary_path(name), directory.path().join(name)).expect("copied");
        }
        fs::copy(example_path("quickstart.yaml"), directory.path().join("lab.yaml"))
            .expect("copied");
        Self { directory, tun_mode }
    }

    /// Runs a shell command as the unprivileged user, with no `sbin` directories on the PATH.
    fn run(&self, line: &str) -> (i32, String) {
        let home = self.directory.path();
        let mode = self.tun_mode;
        let script = format!(
            "mount -t tmpfs tun /dev/net && mknod -m {mode} /dev/net/tun c 10 200 && \
             exec setpriv --reuid {UNPRIVILEGED_UID} --regid {UNPRIVILEGED_UID} --clear-groups sh -c \"$0\""
        );
        run(Command::new("unshare")
            .args(["--mount", "sh", "-c", &script, line])
            .env_clear()
            .env("PATH", format!("{}:/usr/bin:/bin", home.display()))
            .env("TMPDIR", home)
            .current_dir(home))
    }

    /// Returns the directory that records the user's namespaces while they exist.
    fn state_dir(&self) -> PathBuf {
        self.directory.path().join(format!("getvpn-lab-{UNPRIVILEGED_UID}"))
    }
}

impl Drop for UserHome {
    fn drop(&mut self) {
        self.run("kubectl-getvpn lab down --all");
    }
}

#[test]
#[ignore = "needs root"]
fn a_lab_runs_in_a_user_namespace_and_leaves_nothing_behind() {
    let home = UserHome::new("666");
    let lab = |arguments: &str| {
        let (code, output) = home.run(&format!("kubectl-getvpn lab {arguments}"));
        assert_eq!(code, 0, "{arguments}: {output}");
        output
    };
    lab("up -f lab.yaml --members 3");
    let holder = fs::read(home.state_dir().join("holder.json")).expect("a record");
    let holder: processes::ProcessRecord = serde_json::from_slice(&holder).expect("JSON");
    assert!(lab("ping --all --wait 10").contains("6 of 6 pings answered"));
    let link = lab("exec m-1 -- ip link show getvpn0");
    assert!(link.contains("qlen 4096"), "{link}");

    // Check that the MTU matches the value in the manual.
    let page = include_str!("../../../docs/guide/requirements.md");
    assert!(page.contains("1426 for IPv4") && link.contains("mtu 1426"), "{link}");
    lab("exec m-1 -- ping -c 1 -W 10 -M do -s 1398 10.1.2.2");

    let capture = "kubectl-getvpn lab exec m-1 -- ping -c 20 -i 0.2 10.1.2.2 >/dev/null & \
        kubectl-getvpn lab capture --seconds 3 --write lab.pcapng -o json 2>/dev/null; wait";
    let report: serde_json::Value = serde_json::from_str(&home.run(capture).1).expect("JSON");
    assert!(report["espInUdp"].as_u64() > Some(0) && report["clearProtected"] == 0, "{report}");
    assert!(home.directory.path().join("lab.pcapng").is_file());
    for step in ["rekey", "evict m-3", "kill ks-1", "heal", "down"] {
        lab(step);
    }
    assert!(!holder.is_alive() && !home.state_dir().exists());
}

#[test]
#[ignore = "needs root"]
fn the_demo_needs_no_file() {
    let home = UserHome::new("666");
    let (code, output) = home.run("mkdir empty && cd empty && kubectl-getvpn lab demo");
    assert!(code == 0 && output.contains("pings answered: 12 of 12"), "{output}");
    assert!(!home.state_dir().exists());
}

#[test]
#[ignore = "needs root"]
fn missing_tun_access_or_user_namespaces_is_reported_with_remedy() {
    let home = UserHome::new("600");
    let up = "kubectl-getvpn lab up -f lab.yaml";
    // This `max_user_namespaces` limit applies only inside the test's own user namespace.
    let without_namespaces = format!(
        "unshare --map-user={UNPRIVILEGED_UID} --keep-caps sh -c 'echo 0 >/proc/sys/user/max_user_namespaces && {up}'"
    );
    for (line, remedy) in
        [(up, "sudo chmod 666 /dev/net/tun"), (&without_namespaces, "user.max_user_namespaces")]
    {
        let (code, output) = home.run(line);
        assert_eq!((code, output.lines().count()), (2, 1), "{output}");
        assert!(output.contains(remedy), "{output}");
        assert!(!home.state_dir().exists());
    }
}
