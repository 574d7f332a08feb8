//! Hosts behind members of a lab.

use std::process::Command;

use e2e::rig::Rig;

/// A host behind a member: its namespace, which ends with the test.
pub(crate) struct Host(pub(crate) String);

impl Host {
    /// Creates the namespace, in place of one that a killed test left behind.
    pub(crate) fn new(name: &str) -> Self {
        // Usually there is none.
        let _ = Command::new("ip").args(["netns", "delete", name]).output();
        let made = Command::new("ip").args(["netns", "add", name]).status();
        assert!(made.expect("ip").success());
        Self(name.to_owned())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = Command::new("ip")
            .args(["netns", "delete", &self.0])
            .status();
    }
}

/// Runs a command line, words separated by blanks, in a node or in the core.
pub(crate) fn run(rig: &Rig, node: &str, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    rig.run(node, &words).expect(line);
}

/// Runs a command line on a host.
pub(crate) fn at(host: &Host, line: &str) {
    let words = line.split(' ');
    let output = Command::new("ip")
        .args(["netns", "exec", &host.0])
        .args(words)
        .output();
    let output = output.expect("ip");
    assert!(output.status.success(), "{line}: {output:?}");
}
