//! Simulated hosts behind the gateways of a lab.

use std::process::Command;

use e2e::rig::Rig;

/// The network namespace of a host behind a member. It is deleted on drop.
pub(crate) struct Host(pub(crate) String);

impl Host {
    /// Creates the network namespace, replacing any that a killed test left behind.
    pub(crate) fn new(name: &str) -> Self {
        // Ignore errors, because the namespace usually does not exist.
        let _ = Command::new("ip").args(["netns", "delete", name]).output();
        let created = Command::new("ip").args(["netns", "add", name]).status();
        assert!(created.expect("ip").success());
        Self(name.to_owned())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "delete", &self.0]).status();
    }
}

/// Runs a space-separated command line on a lab node or in the core.
pub(crate) fn run_on_node(rig: &Rig, node: &str, line: &str) {
    let args: Vec<&str> = line.split(' ').collect();
    rig.run(node, &args).expect(line);
}

/// Runs a command line on a host.
pub(crate) fn run_on_host(host: &Host, line: &str) {
    let args = line.split(' ');
    let output = Command::new("ip").args(["netns", "exec", &host.0]).args(args).output();
    let output = output.expect("ip");
    assert!(output.status.success(), "{line}: {output:?}");
}
