//! The plugin still has the exit codes and JSON paths that it had in each release.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, group, member_pod};
use e2e::compatibility::Interface;

use crate::NODES;
use crate::command_line::Plugin;
use crate::node_members::registered;

const LIMIT: Duration = Duration::from_secs(400);

/// Read-only plugin commands.
const COMMANDS: &[&str] = &[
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
];

#[test]
#[ignore = "needs a cluster"]
fn exit_codes_and_json_paths_of_the_plugin_of_every_release_are_kept() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-compatibility").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    space.group_ready("wan", LIMIT).expect("served");
    let pod = member_pod("left", "wan", NODES[0], &["sleep", "86400"], "");
    space.apply(&pod).expect("applied");
    space.pod_ready("left", LIMIT).expect("ready");
    registered(&space, "wan", 1);
    let plugin = Plugin::new(&space);
    plugin.succeeds(&["rekey", "wan"]);
    Cluster::wait_for("the rekey in the status", LIMIT, || {
        let status = space.group_ready("wan", LIMIT)?;
        Ok((status["keys"]["lastRekeyAcknowledged"] == "1/1").then_some(()))
    })
    .expect("a status");

    // Some fields appear only after the operator has polled the key servers again.
    let mut interface = Interface::default();
    Cluster::wait_for("every recorded path", Duration::from_secs(90), || {
        for command in COMMANDS {
            let (code, output, _) = plugin.run(&Vec::from_iter(command.split(' ')), None);
            interface.add_command(command, code, &output);
        }
        interface.check("cluster.txt").map(Some)
    })
    .unwrap_or_else(|error| panic!("{error:#}"));
}
