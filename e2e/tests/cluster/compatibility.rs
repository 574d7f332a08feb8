//! The plugin still has the exit codes and JSON paths that it had in each release.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, group_manifest, member_pod};
use e2e::compatibility::Interface;

use crate::NODES;
use crate::command_line::Plugin;
use crate::node_members::wait_for_registered_pods;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Read-only plugin commands.
const READ_ONLY_COMMANDS: &[&str] = &[
    "groups -o json",
    "groups --array -o json",
    "groups wan -o json",
    "groups wan --array -o json",
    "groups missing",
    "keyservers -o json",
    "members -o json",
    "sa -o json",
    "status wan -o json",
    "encrypt-status left -o json",
    "encrypt-status missing",
    "rsa show wan -o json",
    "rekey wan --dry-run",
    "evict wan missing",
    "logs wan",
    "version -o json",
];

#[test]
#[ignore = "needs a cluster"]
fn plugin_keeps_exit_codes_and_json_paths_of_every_release() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-compatibility").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
    let pod = member_pod("left", "wan", NODES[0], &["sleep", "86400"], "");
    namespace.apply(&pod).expect("applied");
    namespace.wait_for_pod_ready("left", TIMEOUT).expect("ready");
    wait_for_registered_pods(&namespace, "wan", 1);
    let plugin = Plugin::new(&namespace);
    plugin.run_until_ok(&["rekey", "wan"]);
    Cluster::wait_for("the rekey in the status", TIMEOUT, || {
        let status = namespace.wait_for_group_ready("wan", TIMEOUT)?;
        Ok((status["keys"]["lastRekeyAcknowledged"] == "1/1").then_some(()))
    })
    .expect("a status");

    // Some fields appear only after the operator has polled the key servers again.
    let mut interface = Interface::default();
    Cluster::wait_for("every recorded path", Duration::from_secs(90), || {
        for command in READ_ONLY_COMMANDS {
            let (code, output, _) = plugin.run(&command.split(' ').collect::<Vec<_>>(), None);
            interface.add_command(command, code, &output);
        }
        interface.check("cluster.txt").map(Some)
    })
    .unwrap_or_else(|error| panic!("{error:#}"));
}
