//! Starts a lab for the demo or a test, observes it from outside and tears it down afterwards.

mod keys;
mod processes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use crds::admin::status::{GroupStatus, MemberRow, ServerStatus};
use serde_json::Value;

use crate::admin::LabAdminClient;
use crate::capture::{AuditReport, LiveCapture, TrafficAuditor};
use crate::progress::Progress;
use crate::state::{Lab, Node};
use crate::traffic::{CANARY, Traffic, TrafficConfig};
use crate::up::{UpOptions, bring_up};
use crate::{control, down, node_control, ping};

/// UDP port of test traffic.
const TRAFFIC_PORT: u16 = 20_000;
/// The timeout for every wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The ping timeout in seconds, long enough to outlast a stall on a busy machine.
const PING_TIMEOUT_SECONDS: u32 = 10;
/// The number of retries when a running member's status query fails or times out.
const STATUS_RETRIES: usize = 3;

/// A lab that is torn down on drop.
pub struct Rig {
    pub lab: Lab,
}

/// A running capture that audits the packets crossing the lab's core network.
pub struct AuditCapture(LiveCapture<TrafficAuditor>);

impl AuditCapture {
    /// Stops the capture and returns the audit report.
    pub fn finish(self) -> Result<AuditReport> {
        let (audit, dropped) = self.0.finish()?;
        Ok(audit.build_report(dropped))
    }
}

impl Rig {
    /// Starts a lab from a YAML file without printing progress. Replaces a lab of that name.
    pub fn up(file: &Path, name: &str, members: Option<u16>) -> Result<Self> {
        down::tear_down(&name.parse()?)?;
        Self::up_with_progress(vec![file.to_owned()], name, members, &mut Progress::silent())
    }

    /// Starts a lab and reports its progress.
    pub fn up_with_progress(
        files: Vec<PathBuf>,
        name: &str,
        members: Option<u16>,
        progress: &mut Progress,
    ) -> Result<Self> {
        let options = UpOptions { files, name: Some(name.parse()?), members, keep: false };
        Ok(Self { lab: bring_up(&options, progress)? })
    }

    /// Starts a lab from a YAML string.
    pub fn up_from_yaml(text: &str, name: &str, members: Option<u16>) -> Result<Self> {
        let file = tempfile::Builder::new().suffix(".yaml").tempfile()?;
        std::fs::write(file.path(), text)?;
        Self::up(file.path(), name, members)
    }

    /// Returns the name of the first group.
    pub fn group(&self) -> String {
        let first = self.lab.groups.first();
        first.map_or_else(String::new, |group| group.policy.name.clone())
    }

    pub fn members(&self) -> Vec<Node> {
        self.lab.members().cloned().collect()
    }

    /// Pings every ordered pair of members once. Returns the number of replies and the number of
    /// pairs.
    pub fn ping_all(&self) -> Result<(usize, usize)> {
        let pairs = ping::list_full_mesh_pairs(&self.lab);
        let failed = ping::find_unreachable_pairs(&pairs, false, PING_TIMEOUT_SECONDS)?;
        Ok((pairs.len() - failed.len(), pairs.len()))
    }

    /// Returns whether member `from` can ping member `to` over IPv6.
    pub fn ping_ipv6(&self, from: &str, to: &str) -> Result<bool> {
        let pair = (self.lab.node(from)?, self.lab.node(to)?);
        Ok(ping::find_unreachable_pairs(&[pair], true, PING_TIMEOUT_SECONDS)?.is_empty())
    }

    /// Starts capturing and auditing the packets on the core network.
    pub fn start_audit(&self) -> Result<AuditCapture> {
        let audit = TrafficAuditor::new(&self.lab, CANARY);
        let core = self.lab.name.core_router_netns_name();
        let live = LiveCapture::start(&core, audit, |audit, frame| {
            audit.inspect_frame(frame.bytes);
            Ok(())
        })?;
        Ok(AuditCapture(live))
    }

    /// Runs a command in the network namespace of `node` and returns its stdout. The name `core`
    /// selects the core network.
    pub fn run(&self, node: &str, program: &[&str]) -> Result<String> {
        let namespace = match node {
            "core" => self.lab.name.core_router_netns_name(),
            node => self.lab.find_node_or_lan_host(node)?.namespace.clone(),
        };
        let (program, arguments) = program.split_first().context("the command is empty")?;
        let mut command = ::processes::build_netns_command(&namespace, program);
        Ok(::processes::run(command.args(arguments))?)
    }

    /// Returns the first group's member list from the admin API.
    pub fn member_rows(&self) -> Result<Vec<MemberRow>> {
        let group = self.group();
        Ok(LabAdminClient::new(&self.lab.name)?.call_primary_key_server(
            &self.lab,
            &group,
            async |client| client.members(&group).await,
        )?)
    }

    /// Starts sending sequence-numbered UDP packets from one member to another.
    pub fn start_traffic(&self, from: &str, to: &str, rate: u32) -> Result<Traffic> {
        let from = self.lab.node(from)?;
        let to = self.lab.node(to)?;
        Traffic::start(&TrafficConfig {
            from: (from.namespace.clone(), from.addresses.ipv4.into()),
            to: (to.namespace.clone(), to.addresses.ipv4.into()),
            port: TRAFFIC_PORT,
            rate,
            size: 200,
        })
    }

    /// Starts sending sequence-numbered UDP packets from member `from` to a multicast group that
    /// member `to` joins.
    pub fn start_multicast(
        &self,
        from: &str,
        to: &str,
        group: std::net::IpAddr,
        rate: u32,
    ) -> Result<Traffic> {
        let from = self.lab.node(from)?;
        let to = self.lab.node(to)?;
        Traffic::start(&TrafficConfig {
            from: (from.namespace.clone(), from.addresses.ipv4.into()),
            to: (to.namespace.clone(), group),
            // Use a separate port per listener, so that it does not count other streams sent to the
            // same multicast group.
            port: TRAFFIC_PORT + u16::from(to.addresses.ipv4.octets()[2]),
            rate,
            // Two packets of this size exceed the link MTU. This checks that a multicast router
            // never receives them merged into one.
            size: 1_200,
        })
    }

    /// Returns the primary's name and its status of the first group, waiting for a primary if
    /// necessary.
    pub fn primary(&self) -> Result<(String, GroupStatus)> {
        let status = self.wait_for_primary()?;
        let mut groups = status.groups.into_iter();
        let group = groups.find(|group| group.name == self.group());
        let group = group.context("the primary does not list the group in its status")?;
        Ok((status.name, group))
    }

    /// Returns the primary's Raft term. An increase indicates an election, which a stall of the
    /// machine can trigger.
    pub fn term(&self) -> Result<u64> {
        Ok(self.wait_for_primary()?.term)
    }

    fn wait_for_primary(&self) -> Result<ServerStatus> {
        let group = self.group();
        Self::wait_for("a primary", WAIT_TIMEOUT, || {
            Ok(node_control::fetch_primary_status(&self.lab, &group)?)
        })
    }

    /// Returns a member's status from its control socket.
    pub fn member_status(&self, name: &str) -> Result<Value> {
        let node = self.lab.node(name)?;
        let mut response = control::fetch_status(node);
        for _ in 0..STATUS_RETRIES {
            if response.is_ok() || !node.is_running() {
                break;
            }
            response = control::fetch_status(node);
        }
        Ok(response?)
    }

    /// Returns the total number of successful registrations of all members.
    pub fn registrations(&self) -> Result<u64> {
        let mut sum = 0;
        for node in self.lab.members() {
            let status = self.member_status(&node.name)?;
            let groups = status["groups"].as_array().into_iter().flatten();
            let counts = groups.filter_map(|group| group["registrations"].as_u64());
            sum += counts.sum::<u64>();
        }
        Ok(sum)
    }

    /// Calls `poll` until it returns a value. Fails after `timeout` with the last error.
    pub fn wait_for<T>(
        description: &str,
        timeout: Duration,
        poll: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        // Each status query makes a member run `nft`, so polling without a delay would starve the
        // member.
        crate::wait::wait_for(description, timeout, Duration::from_millis(50), poll)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.lab.nodes {
                runtime::print_error!("--- end of {}'s log\n{}", node.name, node.log_tail(15));
            }
        }
        if let Err(error) = down::tear_down(&self.lab.name) {
            runtime::print_error!("failed to tear down the lab: {error}");
        }
    }
}
