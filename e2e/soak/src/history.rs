//! Everything that a run has done and observed. Times are seconds since its start.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::application::{Node, Tier, Twin, Workload};
use crate::flow::{Flow, Kind};
use crate::windows::Window;

/// An interval. Its end is infinite while it lasts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Span {
    pub(crate) start: f64,
    pub(crate) end: f64,
}

impl Span {
    pub(crate) fn new(start: f64, end: f64) -> Self {
        Self { start, end }
    }

    pub(crate) fn at(time: f64) -> Self {
        Self::new(time, time)
    }

    pub(crate) fn widen(self, before: f64, after: f64) -> Self {
        Self::new(self.start - before, self.end + after)
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    pub(crate) fn contains(self, other: Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) twin: Twin,
    pub(crate) flow: Flow,
    pub(crate) span: Span,
    pub(crate) error: Option<String>,
}

/// A packet in which a marked payload of the protected copy was readable.
#[derive(Clone, Debug)]
pub(crate) struct Plaintext {
    pub(crate) time: f64,
    pub(crate) kind: Kind,
    pub(crate) source: Option<IpAddr>,
    pub(crate) packet: String,
}

/// What a member or a new pod needs to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dependency {
    ApiServer,
    Operator,
    KeyServers,
    Kubelet(Node),
    Agent(Node),
    Label(Tier),
}

/// Something that an event causes, for which the manual allows failures.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    /// Traffic that passes these workloads can fail during the fault and the window.
    Interruption(Vec<Workload>, Window),
    /// These workloads lose their pods as the plain ones do, and nothing replaces them yet.
    Loss(Vec<Workload>),
    /// The node's members can reach neither the operator nor the API server.
    CutOff(Node),
    /// Interruptions that need the dependency last for as long as it is observed to be down.
    Outage(Dependency),
}

/// Something that the cluster reports for some time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// `protect` has succeeded, and no `unprotect` has started since.
    Protected(Tier),
    /// The GroupMember's status says that the traffic is encrypted.
    Encrypted(Tier),
    /// The GroupMember's status says that outsiders are refused.
    Strict(Tier),
    /// The pod with this address has a sidecar of the last release, and is being restarted.
    OldSidecar(IpAddr),
    /// Kubernetes has emptied this protected workload's Service, because it considers a node dead.
    /// It does so pod by pod, and can reach the plain twin much later or never.
    MarkedUnready(Workload),
    /// This protected workload's Service lists an address that no pod has. Kubernetes corrects the
    /// two copies one after the other, and a deleted pod that still runs serves only the plain one.
    StaleService(Workload),
    /// A probe finds that nothing provides the dependency.
    Down(Dependency),
    /// A condition that reports a problem.
    Condition(String, Subject),
    Alert(String, Subject),
    /// The list of problems has an error or a warning, so no command is green.
    Problem(Subject),
}

/// What a condition or an alert is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Pod(Workload),
    Namespace(Tier),
    /// The alert names no node.
    Agents,
    Operator,
    KeyServers,
}

/// A connection that must not succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Denied {
    /// From a client to the primary.
    ByNetworkPolicy,
    /// From the outsider to etcd.
    AsOutsider,
}

#[derive(Default)]
pub(crate) struct History {
    /// Whether the cluster's network enforces NetworkPolicies.
    pub(crate) enforces_policies: bool,
    pub(crate) has_sidecars: bool,
    /// The time from which requests count: when both copies first worked, or the upgrade began.
    pub(crate) ready_at: f64,
    pub(crate) requests: Vec<Request>,
    pub(crate) plaintext: Vec<Plaintext>,
    /// The number of packets with a readable marker of the plain copy, for each node.
    pub(crate) plain_packets: BTreeMap<u8, u64>,
    /// Attempts to open a denied connection, and whether they succeeded.
    pub(crate) attempts: Vec<(Denied, Span, bool)>,
    pub(crate) faults: Vec<(Fault, Span)>,
    /// The times at which a protected pod became an endpoint (`true`) or stopped being one.
    pub(crate) endpoint_changes: Vec<(Workload, bool, f64)>,
    /// The times at which a protected pod was created.
    pub(crate) creations: Vec<(Workload, f64)>,
    /// When each pod address was last seen.
    pub(crate) addresses: BTreeMap<IpAddr, f64>,
    pub(crate) states: BTreeMap<State, Vec<Span>>,
    /// Failures that need no evaluation, such as an event that could not be performed.
    pub(crate) errors: Vec<(f64, String)>,
    pub(crate) notes: Vec<(f64, String)>,
}

impl History {
    pub(crate) fn set(&mut self, state: State, holds: bool, time: f64) {
        if holds == self.holds(&state) {
            return;
        }
        let spans = self.states.entry(state).or_default();
        match spans.last_mut() {
            Some(last) if !holds => last.end = time,
            _ => spans.push(Span::new(time, f64::INFINITY)),
        }
    }

    /// Ends the states that `is_replaced` selects, unless they are in `current`, and starts those.
    pub(crate) fn replace(
        &mut self,
        is_replaced: impl Fn(&State) -> bool,
        current: &[State],
        time: f64,
    ) {
        let old: Vec<_> = self.states.keys().filter(|it| is_replaced(it)).cloned().collect();
        for state in old.iter().chain(current) {
            self.set(state.clone(), current.contains(state), time);
        }
    }

    pub(crate) fn holds(&self, state: &State) -> bool {
        self.spans(state).last().is_some_and(|span| span.end.is_infinite())
    }

    pub(crate) fn spans(&self, state: &State) -> &[Span] {
        self.states.get(state).map_or(&[], Vec::as_slice)
    }

    /// Returns the failed requests of a copy since [`Self::ready_at`].
    pub(crate) fn failures(&self, twin: Twin) -> impl Iterator<Item = &Request> {
        let requests = self.requests.iter();
        requests.filter(move |it| {
            it.error.is_some() && it.twin == twin && it.span.start >= self.ready_at
        })
    }
}
