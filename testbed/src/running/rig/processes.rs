//! Kills and restarts the processes of a lab.

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{Rig, WAIT_TIMEOUT};
use crate::error::LabError;
use crate::node_control;

impl Rig {
    /// Kills a node's process with SIGKILL.
    pub fn kill(&self, node: &str) -> Result<()> {
        Ok(node_control::kill(&self.lab, node, true)?)
    }

    pub fn send_signal(&self, node: &str, signal: Signal) -> Result<()> {
        let process = self.lab.node(node)?.process;
        Ok(process.context("the node has no running process")?.send_signal(signal)?)
    }

    /// Kills every key server.
    pub fn kill_key_servers(&self) -> Result<()> {
        self.lab.key_servers().try_for_each(|node| self.kill(&node.name))
    }

    /// Restarts a killed node without waiting for it to become ready.
    pub fn start(&mut self, node: &str) -> Result<()> {
        Ok(node_control::start(self.lab.node_mut(node)?)?)
    }

    /// Restarts a killed node and waits until it is ready.
    pub fn heal(&mut self, node: &str) -> Result<()> {
        match node_control::recover_node(&mut self.lab, node) {
            // The lab's timeout is meant for interactive use, so keep waiting with the longer test
            // timeout.
            Err(LabError::Deadline { .. }) => {
                Ok(node_control::wait_ready(&self.lab, node, WAIT_TIMEOUT)?)
            }
            other => Ok(other?),
        }
    }

    /// Restarts a killed member, repeatedly if necessary, until its status satisfies `predicate`.
    pub fn start_until(
        &mut self,
        member: &str,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        Self::wait_for(description, WAIT_TIMEOUT, || {
            // Startup can fail while the kernel still holds the killed process's port, so start the
            // member again if it has exited.
            if !self.lab.node(member)?.is_running() {
                self.start(member)?;
            }
            Ok(predicate(&self.member_status(member)?).then_some(()))
        })
    }
}
