//! Commands still have the exit codes and JSON paths that they had in each release.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use e2e::compatibility::Interface;
use e2e::rig::Rig;
use testbed::down::tear_down;

use crate::support::binaries::binary_path;

const LAB_NAME: &str = "compatibility";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Commands that need no lab.
const STANDALONE_COMMANDS: &[&str] = &[
    "kubectl-getvpn --help",
    "kubectl-getvpn --no-such-option",
    "kubectl-getvpn completion bash",
    "kubectl-getvpn version",
    "kubectl-getvpn version -o json",
    "kubectl-getvpn version -o wide",
    "kubectl-getvpn version -o yaml",
    "kubectl-getvpn explain -f examples/quickstart.yaml 10.1.1.2 10.1.2.2",
    "kubectl-getvpn explain -f examples/quickstart.yaml 10.1.1.2 10.1.2.2 -o json",
    "kubectl-getvpn explain -f examples/quickstart.yaml 10.1.1.2 10.1.2.2 -o wide",
    "kubectl-getvpn explain -f examples/quickstart.yaml 10.1.1.2 10.1.2.2 -o yaml",
    "kubectl-getvpn explain -f missing.yaml 10.1.1.2 10.1.2.2",
    "kubectl-getvpn import cisco-ios kubectl-getvpn/tests/cisco_ios/configurations/01-key-server-unicast.cfg",
    "kubectl-getvpn import cisco-ios missing.cfg",
    "keyserver --version",
    "keyserver check --config missing.yaml",
    "gm-sidecar --version",
    "gm-sidecar check --config missing.yaml",
    "gm-sidecar status --socket missing.sock",
    "operator --version",
];

/// Commands that run against a lab, in this order. `API` stands for a request to the admin API.
const LAB_COMMANDS: &[&str] = &[
    "lab up -f examples/quickstart.yaml",
    "lab up -f examples/quickstart.yaml --members 2",
    "lab ping --all",
    "lab rekey",
    "lab ping m-1 m-2",
    "lab status",
    "lab status -o json",
    "lab capture --seconds 1",
    "lab logs m-1",
    "lab logs m-9",
    "lab exec m-1 -- false",
    "lab exec m-1 -- gm-sidecar check --config LAB/m-1/config.yaml",
    "lab exec m-1 -- gm-sidecar status --config LAB/m-1/config.yaml -o json",
    "lab exec ks-0 -- keyserver check --config LAB/ks-0/config.yaml",
    "API status",
    "API groups",
    "API groups/branch",
    "API groups/branch/policy",
    "API groups/branch/members",
    "API groups/missing",
    "lab evict m-4",
    "API groups/branch/evicted",
    "lab kill ks-1",
    "lab heal",
    "lab admit m-4",
    "lab partition m-3",
    "lab ping m-1 m-3",
    "lab heal m-3",
    "lab down",
    "lab status -o wide",
];

/// A guard that removes the lab on drop, in case the test fails.
struct Cleanup;

impl Drop for Cleanup {
    fn drop(&mut self) {
        let _ = tear_down(&LAB_NAME.parse().expect("a name"));
    }
}

/// Runs a command line, and returns its exit code and stdout. `API` requests go to the key server
/// with index `server`.
fn run(line: &str, server: u8) -> (i32, String) {
    let curl = "lab exec core -- curl -sk --cert LAB/admin/admin.pem --key LAB/admin/admin.key";
    let line = line
        .replace("lab ping", "lab ping --wait 10")
        .replace("API ", &format!("{curl} https://172.20.{server}.2:9444/v1/"))
        .replace("LAB/", &format!("/run/getvpn-lab/{LAB_NAME}/"));
    let mut args: Vec<&str> = line.split(' ').collect();
    if args[0] == "lab" {
        args.splice(2..2, ["--name", LAB_NAME]);
        args.insert(0, "kubectl-getvpn");
    }
    let bin_dir = binary_path("").display().to_string();
    let output = Command::new(binary_path(args[0]))
        .args(&args[1..])
        .env("PATH", format!("{bin_dir}:{}", std::env::var("PATH").expect("PATH")))
        .env("KUBECONFIG", "/dev/null")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .output()
        .expect("the program runs");
    println!("{line}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    let code = output.status.code().expect("no signal");
    (code, String::from_utf8(output.stdout).expect("text"))
}

#[test]
#[ignore = "needs root and curl"]
fn exit_codes_and_json_paths_of_every_release_are_kept() {
    drop(Cleanup);
    let _cleanup = Cleanup;
    let mut interface = Interface::default();
    for line in STANDALONE_COMMANDS.iter().chain(LAB_COMMANDS) {
        let (code, output) = if line.starts_with("API") || *line == "lab status -o json" {
            run_with_primary(line)
        } else {
            run(line, 0)
        };
        interface.add_command(line, code, &output);
    }
    interface.check("lab.txt").unwrap_or_else(|error| panic!("{error:#}"));
}

/// Retries a read-only command until the same key server is the primary both before and after it.
///
/// Only the primary serves every request and reports on its peers, and a busy machine can cause an
/// election.
fn run_with_primary(line: &str) -> (i32, String) {
    let names_primary = |output: &str| output.replace(' ', "").contains(r#""role":"Primary""#);
    let is_primary = |server: &u8| names_primary(&run("API status", *server).1);
    Rig::wait_for("a primary", TIMEOUT, || {
        Ok((0..3).find(is_primary).and_then(|server| {
            let (code, output) = run(line, server);
            let answered = line.starts_with("API") || names_primary(&output);
            (answered && is_primary(&server)).then_some((code, output))
        }))
    })
    .expect("a primary")
}
