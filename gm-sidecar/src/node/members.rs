//! All members of a node: those that start, those that go, and those of the agent before.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crds::node_member::PodName;
use crds::pod as place;
use runtime::lock;

use super::member::{self, KEYS, Member, Progress};
use super::{Sandbox, member_directories, netns};
use crate::config::NetworkConfig;
use crate::netfilter::tracked::{Connection, Tracked};
use crate::open_connections;

/// Members of the agent before that are replaced at the same time: each waits for a processor while its pod's rules are changed.
const AT_ONCE: usize = 4;
/// How long one of them holds up the next.
const TURN: Duration = Duration::from_secs(2);

/// What all threads of an agent share.
#[derive(Default)]
pub(super) struct Members(Mutex<State>);

#[derive(Default)]
struct State {
    /// By the name of their sandbox.
    all: BTreeMap<String, Member>,
    /// Whether none may start any more: the agent ends, or the next one does the work.
    is_closed: bool,
}

impl Members {
    /// Starts a member, unless it runs.
    pub(super) fn add(&self, sandbox: Sandbox) -> Result<Progress, String> {
        // Under the lock: the next agent finds all of them.
        let mut state = lock(&self.0);
        if state.is_closed {
            return Err("the agent of this node is being replaced".to_owned());
        }
        let id = sandbox.id.clone();
        if let Some(member) = state.all.get(&id) {
            return Ok(member.progress.clone());
        }
        let member = Member::start(sandbox)?;
        Ok(state.all.entry(id).or_insert(member).progress.clone())
    }

    /// Ends the member of a network that goes.
    pub(super) fn remove(&self, id: &str) {
        self.end(id);
        let _ = fs::remove_dir_all(member_directories().join(id));
    }

    fn end(&self, id: &str) {
        // Not while the lock is held: others start meanwhile.
        let member = lock(&self.0).all.remove(id);
        if let Some(member) = member {
            member.end();
        }
    }

    /// Ends the member of a pod that goes on, and takes its rules away: the pod is unencrypted from now on. After a failure the
    /// pod still counts as [`Self::recorded`].
    pub(super) fn dismiss(&self, pod: &PodName) -> Result<(), String> {
        for sandbox in Self::recorded().filter(|it| it.pod == *pod) {
            self.end(&sandbox.id);
            netns::within(&sandbox.network, || {
                let routing = NetworkConfig::default();
                let removed = crate::cleanup::remove(place::MEMBER_NAME, &routing, place::TUN_NAME);
                let executor = crate::executor().map_err(|error| error.to_string())?;
                executor.block_on(removed).map_err(|it| it.to_string())
            })?;
            self.remove(&sandbox.id);
        }
        Ok(())
    }

    /// Runs [`open_connections::adopt`] for a pod. Its member has no access to the node's network.
    pub(super) fn adopt_connections(
        uid: &str,
        services: &BTreeSet<SocketAddr>,
    ) -> Result<Vec<Connection>, String> {
        let sandbox = Self::recorded().find(|it| it.pod.uid == uid && it.network.exists());
        let sandbox = sandbox.ok_or("the pod has no member on this node")?;
        let node = Tracked::open().map_err(|error| error.to_string())?;
        netns::within(&sandbox.network, || {
            open_connections::adopt(&node, &sandbox.addresses, services)
                .map_err(|error| error.to_string())
        })
    }

    /// The sandboxes that have a member, or had one when the agent before ended.
    pub(super) fn recorded() -> impl Iterator<Item = Sandbox> {
        let entries = fs::read_dir(member_directories()).into_iter().flatten();
        entries.filter_map(|entry| member::recorded(&entry.ok()?.path()))
    }

    /// Removes the members of networks that went without a word to us. A member would keep its network alive.
    pub(super) fn remove_orphans(&self) {
        for sandbox in Self::recorded().filter(|it| !it.network.exists()) {
            self.remove(&sandbox.id);
        }
    }

    /// Starts the members that an earlier agent of the node ran. Where these still run, it returns when they are replaced, or
    /// that has taken too long.
    pub(super) fn take_over(&self, still_run: bool) {
        self.remove_orphans();
        let deadline = Instant::now() + KEYS;
        let mut started: Vec<Progress> = Vec::new();
        for sandbox in Self::recorded() {
            if let Some(earlier) = started.iter().rev().nth(AT_ONCE - 1)
                && still_run
            {
                let _ = earlier.wait_for_keys(deadline.min(Instant::now() + TURN));
            }
            let pod = sandbox.pod.to_string();
            match self.add(sandbox) {
                Ok(progress) => started.push(progress),
                Err(fault) => {
                    tracing::error!(pod, fault, "cannot start the member of a running pod");
                }
            }
        }
        if still_run {
            let replaced = started.iter().map(|it| it.wait_for_keys(deadline));
            let without_keys = replaced.filter(Result::is_err).count();
            let members = started.len();
            tracing::info!(members, without_keys, "took over from the previous agent");
        }
    }

    /// Starts no member any more, and none again. Those that run go on.
    pub(super) fn close(&self) {
        let mut state = lock(&self.0);
        state.is_closed = true;
        state.all.values().for_each(Member::retire);
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.0).is_closed
    }

    pub(super) fn end_all(&self) {
        self.close();
        let all = std::mem::take(&mut lock(&self.0).all);
        std::thread::scope(|scope| {
            for member in all.into_values() {
                scope.spawn(|| member.end());
            }
        });
    }
}
