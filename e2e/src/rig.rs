//! A lab that a test owns: brought up as a user does it, judged from outside, gone at the end.

mod keys;
mod processes;
pub mod resources;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use crds::admin::status::{GroupStatus, MemberRow, ServerStatus};
use serde_json::Value;
use testbed::admin::Admin;
use testbed::capture::{Audit, AuditReport, LiveCapture};
use testbed::name::LabName;
use testbed::progress::Progress;
use testbed::state::{Lab, Node};
use testbed::up::{UpOptions, up};
use testbed::{control, down, node_control, ping};

use crate::traffic::{CANARY, Plan, Traffic};
use crate::wire::Recording;

/// UDP port of test traffic.
const PORT: u16 = 20_000;
/// How long anything that is waited for here may take.
const LIMIT: Duration = Duration::from_secs(120);
/// How long an answer to a ping may take, in seconds: longer than a busy machine stands still.
const PING: u32 = 10;
/// How often a member that runs and does not answer within the lab's limit is asked again.
const ASKED_AGAIN: usize = 3;

/// A lab that goes down when it is dropped.
pub struct Rig {
    pub lab: Lab,
    name: LabName,
}

/// A capture in the core with its judge.
pub struct Watch(LiveCapture<Audit>);

impl Watch {
    /// Ends the capture; what it saw.
    pub fn finish(self) -> Result<AuditReport> {
        let (audit, dropped) = self.0.finish()?;
        Ok(audit.report(dropped))
    }
}

/// The file of an example.
pub fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../examples")
        .join(name)
}

impl Rig {
    /// Brings a lab up from a file, quietly.
    pub fn up(file: &Path, name: &str, members: Option<u16>) -> Result<Self> {
        Self::up_with(file, name, members, &mut Progress::silent())
    }

    /// Brings a lab up and shows progress.
    pub fn up_with(
        file: &Path,
        name: &str,
        members: Option<u16>,
        progress: &mut Progress,
    ) -> Result<Self> {
        let name: LabName = name.parse()?;
        down::down(&name)?;
        let options = UpOptions {
            files: vec![file.to_owned()],
            name: Some(name.clone()),
            members,
            keep: false,
        };
        Ok(Self {
            lab: up(&options, progress)?,
            name,
        })
    }

    /// Brings a lab up from an example with all its times multiplied by `scale`.
    pub fn up_scaled(file: &str, name: &str, members: Option<u16>, scale: &str) -> Result<Self> {
        let text = std::fs::read_to_string(example(file))?;
        let annotated = text.replacen(
            "kind: GetVpnGroup\nmetadata:\n",
            &format!("kind: GetVpnGroup\nmetadata:\n  annotations:\n    lab.getvpn.dev/time-scale: \"{scale}\"\n"),
            1,
        );
        Self::up_text(&annotated, name, members)
    }

    /// Brings a lab up from the text of a file.
    pub fn up_text(text: &str, name: &str, members: Option<u16>) -> Result<Self> {
        let file = tempfile::Builder::new().suffix(".yaml").tempfile()?;
        std::fs::write(file.path(), text)?;
        Self::up(file.path(), name, members)
    }

    /// The first group's name.
    pub fn group(&self) -> String {
        let first = self.lab.groups.first();
        first.map_or_else(String::new, |group| group.policy.name.clone())
    }

    pub fn members(&self) -> Vec<Node> {
        self.lab.members().cloned().collect()
    }

    /// Pings every ordered pair of members once; answers how many replied and how many pairs there are.
    pub fn ping_all(&self) -> Result<(usize, usize)> {
        let pairs = ping::all_pairs(&self.lab);
        let silent = ping::unanswered(&pairs, false, PING)?;
        Ok((pairs.len() - silent.len(), pairs.len()))
    }

    /// Whether one member's ping over IPv6 is answered by another.
    pub fn ping_ipv6(&self, from: &str, to: &str) -> Result<bool> {
        let pair = (self.lab.node(from)?, self.lab.node(to)?);
        Ok(ping::unanswered(&[pair], true, PING)?.is_empty())
    }

    /// Starts to capture in the core and to judge.
    pub fn watch(&self) -> Result<Watch> {
        let audit = Audit::new(&self.lab, CANARY);
        let core = self.name.core_namespace();
        let live = LiveCapture::start(&core, audit, |audit, frame| {
            audit.frame(frame.bytes);
            Ok(())
        })?;
        Ok(Watch(live))
    }

    /// Starts to keep every packet that crosses the core.
    pub fn record(&self) -> Result<Recording> {
        Recording::start(&self.lab)
    }

    /// Runs a program in the namespace of a node, or in the `core`.
    pub fn run(&self, node: &str, program: &[&str]) -> Result<String> {
        let namespace = match node {
            "core" => self.name.core_namespace(),
            node => self.lab.place(node)?.namespace.clone(),
        };
        let (program, arguments) = program.split_first().context("no program is named")?;
        let mut command = ::processes::inside(&namespace, program);
        Ok(::processes::run(command.args(arguments))?)
    }

    /// The rows of the first group's table of members.
    pub fn member_rows(&self) -> Result<Vec<MemberRow>> {
        let group = self.group();
        Ok(
            Admin::new(&self.name)?.group_call(&self.lab, &group, async |client| {
                client.members(&group).await
            })?,
        )
    }

    /// Starts numbered packets between two members.
    pub fn traffic(&self, from: &str, to: &str, rate: u32) -> Result<Traffic> {
        let (from, to) = (self.lab.node(from)?, self.lab.node(to)?);
        Traffic::start(&Plan {
            from: (from.namespace.clone(), from.addresses.ipv4.into()),
            to: (to.namespace.clone(), to.addresses.ipv4.into()),
            port: PORT,
            rate,
            size: 200,
        })
    }

    /// Starts numbered packets from a member to a multicast group that another member listens to.
    pub fn multicast(
        &self,
        from: &str,
        to: &str,
        group: std::net::IpAddr,
        rate: u32,
    ) -> Result<Traffic> {
        let (from, to) = (self.lab.node(from)?, self.lab.node(to)?);
        Traffic::start(&Plan {
            from: (from.namespace.clone(), from.addresses.ipv4.into()),
            to: (to.namespace.clone(), group),
            // One for each listener: else it would hear every stream to the group, and count it as its own.
            port: PORT + u16::from(to.addresses.ipv4.octets()[2]),
            rate,
            // Two of them are longer than the links' MTU: a router of multicast must not meet them as one.
            size: 1_200,
        })
    }

    /// The first group as its primary sees it, and the primary's name. While there is none it is waited for.
    pub fn primary(&self) -> Result<(String, GroupStatus)> {
        let status = self.leader()?;
        let mut groups = status.groups.into_iter();
        let group = groups.find(|group| group.name == self.group());
        let group = group.context("the primary does not know the group")?;
        Ok((status.name, group))
    }

    /// The primary's term: a higher one means that there was an election, as a pause of the machine can cause one.
    pub fn term(&self) -> Result<u64> {
        Ok(self.leader()?.term)
    }

    fn leader(&self) -> Result<ServerStatus> {
        let group = self.group();
        Self::wait_for("a primary", LIMIT, || {
            Ok(node_control::primary(&self.lab, &group)?)
        })
    }

    /// State of a member.
    pub fn member(&self, name: &str) -> Result<Value> {
        let node = self.lab.node(name)?;
        let mut answer = control::status(node);
        for _ in 0..ASKED_AGAIN {
            if answer.is_ok() || !node.is_running() {
                break;
            }
            answer = control::status(node);
        }
        Ok(answer?)
    }

    /// Registrations that succeeded, over all running members.
    pub fn registrations(&self) -> Result<u64> {
        let mut sum = 0;
        for node in self.lab.members() {
            let status = self.member(&node.name)?;
            let groups = status["groups"].as_array().into_iter().flatten();
            let counts = groups.filter_map(|group| group["registrations"].as_u64());
            sum += counts.sum::<u64>();
        }
        Ok(sum)
    }

    /// Asks again and again until the answer is something.
    /// Errors: At the deadline, with the last reason.
    pub fn wait_for<T>(
        what: &str,
        limit: Duration,
        look: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        // For each look a member runs `nft`: without a pause it would have little time for anything else.
        crate::waiting::wait_for(what, limit, Duration::from_millis(50), look)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.lab.nodes {
                eprintln!("--- end of {}'s log\n{}", node.name, node.log_tail(15));
            }
        }
        if let Err(error) = down::down(&self.name) {
            eprintln!("the lab could not be taken down: {error}");
        }
    }
}
