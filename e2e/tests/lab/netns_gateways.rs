//! Tests user-defined lab topologies with key servers and sites behind gateways.

use std::process::Command;
use std::time::Duration;

use crds::admin::request::RekeyRequest;
use e2e::rig::resources::{encrypt_everything, read_example};
use e2e::rig::{Rig, example_path};
use testbed::ping;
use testbed::preflight;

const TIMEOUT: Duration = Duration::from_secs(120);
const PING_TIMEOUT_SECONDS: u32 = 10;

/// Returns the manifest of a GroupMember in the group `branch` that stands for a single lab member.
fn member_manifest(name: &str, annotations: &str, extra_spec: &str) -> String {
    format!(
        "---\napiVersion: getvpn.dev/v1alpha1\nkind: GroupMember\nmetadata:\n  name: {name}\n  annotations: {{ lab.getvpn.dev/members: {name}, {annotations} }}\nspec:\n  groupRef: {{ name: branch }}\n{extra_spec}"
    )
}

// GET VPN row 3
#[test]
#[ignore = "needs root"]
fn members_register_and_rekey_with_key_server_behind_encrypt_all_gateway() {
    let everything = encrypt_everything().replace("replicas: 3", "replicas: 1");
    let (group, _) = everything.rsplit_once("---\n").expect("the GroupMember is the last");
    let text = [
        group.to_owned(),
        member_manifest("m-1", "lab.getvpn.dev/behind: ks-0", ""),
        member_manifest("m-2", "", ""),
        // This member registers on port 4500, where the gateway also expects UDP-encapsulated ESP.
        member_manifest("m-3", "", "  natTraversal: Required\n"),
    ]
    .concat();
    let mut rig = Rig::up_from_yaml(&text, "behind", None).expect("lab");
    // Register again now that the gateway has its policy and drops plaintext that the policy
    // covers.
    for member in ["m-2", "m-3"] {
        rig.kill(member).expect("kill");
        rig.heal(member).expect("registered again");
    }
    rig.rekey_and_wait(&RekeyRequest::default()).expect("rekey");
    Rig::wait_for("every member to acknowledge the rekey", TIMEOUT, || {
        let (_, group) = rig.primary()?;
        let acknowledged = group.last_rekey.and_then(|rekey| rekey.acknowledged);
        Ok((acknowledged == Some(3)).then_some(()))
    })
    .expect("acknowledged");
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
}

#[test]
#[ignore = "needs root"]
fn site_hosts_communicate_through_gateways_and_fail_over() {
    let rig = Rig::up(&example_path("sites.yaml"), "sites", None).expect("lab");
    let pairs = ping::list_full_mesh_pairs(&rig.lab);
    assert_eq!(pairs.len(), 56);
    let watch = rig.start_audit().expect("capture");
    let unreachable_pairs =
        ping::find_unreachable_pairs(&pairs, false, PING_TIMEOUT_SECONDS).expect("ping");
    let unreachable_pairs: Vec<_> = unreachable_pairs
        .iter()
        .map(|(from, to)| format!("{} -> {}", from.name, to.name))
        .collect();
    assert_eq!(unreachable_pairs, Vec::<String>::new());
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");

    // Fail over to the second gateway as the guide on sites describes.
    rig.run("core", &["ip", "link", "set", "m-1", "down"]).expect("down");
    let route = ["ip", "route", "delete", "default", "metric", "1"];
    rig.run("paris", &route).expect("the first gateway's route");
    let host = |name: &str| rig.lab.find_node_or_lan_host(name).expect("a host");
    let pairs = [(host("paris"), host("vault")), (host("vault"), host("paris"))];
    assert!(
        ping::find_unreachable_pairs(&pairs, false, PING_TIMEOUT_SECONDS).expect("ping").is_empty()
    );
}

/// Runs the plugin against the lab `changes`. Returns the exit code and stdout.
fn run_plugin(arguments: &[&str]) -> (Option<i32>, String) {
    let binary = preflight::check_host_requirements().expect("programs").plugin;
    let output = Command::new(binary)
        .args(arguments)
        .args(["--name", "changes"])
        .output()
        .expect("the plugin runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    println!("{arguments:?}: {stderr}");
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
#[ignore = "needs root"]
fn running_lab_applies_changes_and_readmits_evicted_member() {
    let text = read_example("quickstart.yaml").replace("members: \"4\"", "members: \"2\"");
    let rig = Rig::up_from_yaml(&text, "changes", None).expect("lab");
    assert_eq!(run_plugin(&["lab", "evict", "m-2"]).0, Some(0));
    Rig::wait_for("the status to show the eviction", TIMEOUT, || {
        let (_, status) = run_plugin(&["lab", "status"]);
        Ok(status.contains("no (NotAuthorized)").then_some(()))
    })
    .expect("evicted");
    assert_eq!(run_plugin(&["lab", "admit", "m-2"]).0, Some(0));
    let wait_for_connectivity = || {
        Rig::wait_for("both members to reach each other", TIMEOUT, || {
            Ok((rig.ping_all()? == (2, 2)).then_some(()))
        })
        .expect("answered");
    };
    wait_for_connectivity();

    // Add a group-wide rule and a member-local bypass.
    let file = tempfile::Builder::new().suffix(".yaml").tempfile().expect("a file");
    let path = file.path().to_str().expect("text").to_owned();
    let changed = text
        .replace(
            "  rules:\n",
            "  rules:\n    - { name: web, action: Deny, protocol: TCP, source: 10.1.0.0/16, destination: 10.1.0.0/16, destinationPorts: [\"80\"] }\n",
        )
        .replace(
            "  failureMode: FailClosed\n",
            "  failureMode: FailClosed\n  bypass: [{ name: nfs, protocol: TCP, destinationPorts: [\"2049\"] }]\n",
        );
    std::fs::write(&path, &changed).expect("written");
    assert_eq!(run_plugin(&["lab", "apply", "-f", &path]).0, Some(0));
    let list = rig.member_status("m-1").expect("status")["accessList"].to_string();
    assert!(list.contains("destination ports 80-80"), "{list}");
    assert!(list.contains("destination ports 2049-2049"), "{list}");
    wait_for_connectivity();
    // Add a member that did not exist when the lab was started.
    assert_eq!(run_plugin(&["lab", "apply", "-f", &path, "--members", "3"]).0, Some(0));
    let (code, stdout) = run_plugin(&["lab", "ping", "--all", "--wait", "10"]);
    assert_eq!((code, stdout.trim()), (Some(0), "6 of 6 pings answered"));
    // A change that requires recreating the lab is rejected and has no effect.
    std::fs::write(&path, changed.replace("replicas: 3", "replicas: 1")).expect("written");
    assert_eq!(run_plugin(&["lab", "apply", "-f", &path]).0, Some(2));
}
