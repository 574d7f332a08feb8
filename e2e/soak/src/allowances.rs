//! Derives from the faults when the manual allows traffic to fail.

use crds::feed::IDLE_TIMEOUT;

use crate::application::{Node, Tier, Workload};
use crate::flow::Flow;
use crate::history::{Dependency, Fault, History, Request, Span, State};
use crate::windows::Window;

/// Seconds by which the observed objects can lag behind the API server's.
pub(crate) const WATCH_DELAY: f64 = 2.0;
/// Seconds that a probe needs to find that something is down.
const PROBE_DELAY: f64 = 4.0;

/// Why protected traffic may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Window(Window),
    /// An interruption cannot end, because this is down.
    WaitsFor(Dependency),
    /// A controller has not yet tried again to create a pod that was refused.
    CreationBackoff,
    StaleEndpoints,
    MarkedUnready,
    StaleService,
}

/// A time in which traffic may fail if it passes `workload`, and a pod on `node` if there is one.
struct Allowance {
    cause: Cause,
    span: Span,
    workload: Workload,
    node: Option<Node>,
}

pub(crate) struct Allowances(Vec<Allowance>);

impl Allowances {
    pub(crate) fn new(history: &History) -> Self {
        let mut this = Self(Vec::new());
        for (fault, span) in &history.faults {
            match fault {
                Fault::Interruption(workloads, window) => {
                    for workload in workloads {
                        this.add_interruption(history, *workload, *window, *span);
                    }
                }
                Fault::Loss(workloads) => {
                    let span = span.widen(0.0, Window::PodReplaced.seconds());
                    this.add(Cause::Window(Window::PodReplaced), span, workloads, None);
                }
                Fault::CutOff(node) => {
                    this.add_stale_endpoints(
                        history,
                        span.widen(0.0, Window::Failover.seconds()),
                        Some(*node),
                    );
                    this.add_skipped_members(history, *span, *node);
                }
                Fault::Outage(Dependency::Agent(node)) => {
                    this.add_skipped_members(history, *span, *node)
                }
                Fault::Outage(_) => {}
            }
        }
        for workload in Workload::ALL {
            for (state, cause) in [
                (State::MarkedUnready(workload), Cause::MarkedUnready),
                (State::StaleService(workload), Cause::StaleService),
            ] {
                // Each deleted pod is listed for a moment, which must not excuse a rollout.
                let is_lasting = |span: &&Span| {
                    cause == Cause::MarkedUnready || span.end - span.start > WATCH_DELAY
                };
                for span in history.spans(&state).iter().filter(is_lasting) {
                    this.add(cause, span.widen(WATCH_DELAY, WATCH_DELAY), &[workload], None);
                }
            }
        }
        if history.has_sidecars {
            this.add_restarts(history);
            for outage in downtimes(history, Dependency::Operator) {
                // A sidecar may follow a leader that hangs until its stream times out.
                this.add_stale_endpoints(
                    history,
                    outage.widen(0.0, IDLE_TIMEOUT.as_secs_f64()),
                    None,
                );
            }
        }
        this
    }

    /// Returns the causes that allow `flow` to fail in `span`, the most likely last.
    pub(crate) fn find_causes(&self, flow: Flow, span: Span) -> Vec<Cause> {
        let span = span.widen(flow.kind.recovery(), 0.0);
        let mut open: Vec<_> = self
            .0
            .iter()
            .filter(|allowance| {
                allowance.span.overlaps(span)
                    && flow.passes(allowance.workload)
                    && allowance.node.is_none_or(|node| flow.passes_node(node))
            })
            .collect();
        open.sort_by(|a, b| a.span.start.total_cmp(&b.span.start));
        // What is known to stop the flow comes after what may merely delay its return.
        open.sort_by_key(|allowance| match allowance.cause {
            Cause::Window(Window::FirewallOpened) => 2,
            Cause::StaleService | Cause::MarkedUnready => 1,
            _ => 0,
        });
        open.into_iter().map(|allowance| allowance.cause).collect()
    }

    pub(crate) fn cover(&self, request: &Request) -> bool {
        !self.find_causes(request.flow, request.span).is_empty()
    }

    fn add(&mut self, cause: Cause, span: Span, workloads: &[Workload], node: Option<Node>) {
        self.0.extend(workloads.iter().map(|&workload| Allowance { cause, span, workload, node }));
    }

    /// `protect` and `unprotect` restart only the protected copy. A Deployment starts its new pod
    /// first, so it must lose nothing, except that a UDP flow stays with the old pod until it exits.
    fn add_restarts(&mut self, history: &History) {
        for &(workload, is_endpoint, time) in &history.endpoint_changes {
            let protected = history.spans(&State::Protected(workload.tier()));
            let is_migrating = !protected.iter().any(|it| it.contains(Span::at(time)));
            if is_migrating
                && !is_endpoint
                && (workload.is_stateful() || workload == Workload::Echo)
            {
                let restart = Span::new(time - WATCH_DELAY, time);
                self.add_interruption(history, workload, Window::SidecarsChanged, restart);
            }
        }
    }

    /// Members keep their endpoints while nothing updates them.
    fn add_stale_endpoints(&mut self, history: &History, outage: Span, node: Option<Node>) {
        let stale = outage.widen(WATCH_DELAY, 0.0);
        for (workload, _, time) in &history.endpoint_changes {
            if stale.contains(Span::at(*time)) {
                self.add(
                    Cause::StaleEndpoints,
                    Span::new(time - WATCH_DELAY, stale.end),
                    &[*workload],
                    node,
                );
            }
        }
    }

    /// A migration continues without the members that do not respond.
    fn add_skipped_members(&mut self, history: &History, outage: Span, node: Node) {
        let protected_until = |tier| {
            let spans = history.spans(&State::Protected(tier));
            let current = spans.iter().find(|it| it.contains(Span::at(outage.start)));
            current.map_or(outage.start, |it| it.end)
        };
        let migration = Tier::ALL.map(protected_until).into_iter().fold(f64::INFINITY, f64::min);
        if migration < outage.end {
            let end = outage.end + Window::SkippedMember.seconds();
            self.add(
                Cause::Window(Window::SkippedMember),
                Span::new(migration, end),
                &node.workloads(),
                None,
            );
        }
    }

    /// The window begins again whenever something that it waits for is observed to be back.
    fn add_interruption(
        &mut self,
        history: &History,
        workload: Workload,
        window: Window,
        interruption: Span,
    ) {
        let node = workload.node();
        let restart = [Dependency::KeyServers, Dependency::Agent(node)];
        let start = [
            Dependency::ApiServer,
            Dependency::Operator,
            Dependency::Kubelet(node),
            Dependency::Label(workload.tier()),
        ];
        let dependencies = match window {
            Window::FirewallOpened | Window::SkippedMember | Window::Failover => vec![],
            Window::MemberKilled | Window::MemberHung | Window::ContainerRestarted => {
                restart.to_vec()
            }
            Window::PodReplaced | Window::NodeBooted | Window::SidecarsChanged => {
                [&restart[..], &start].concat()
            }
        };
        let mut waits: Vec<_> = dependencies
            .into_iter()
            .flat_map(|dependency| {
                downtimes(history, dependency).into_iter().map(move |wait| (dependency, wait))
            })
            .collect();
        waits.sort_by(|a, b| a.1.start.total_cmp(&b.1.start));
        let mut open = interruption.widen(0.0, window.seconds());
        self.add(Cause::Window(window), open, &[workload], None);
        for (dependency, wait) in waits {
            // A pod that has recovered waits for nothing.
            let has_recovered = history
                .endpoint_changes
                .iter()
                .rfind(|(other, _, time)| *other == workload && *time < wait.start);
            if !wait.overlaps(open)
                || has_recovered
                    .is_some_and(|(_, is_ready, time)| *is_ready && *time > interruption.end)
            {
                continue;
            }
            let waiting = Span::new(wait.start.max(open.start), wait.end + window.seconds());
            self.add(Cause::WaitsFor(dependency), waiting, &[workload], None);
            open.end = open.end.max(waiting.end);

            let refuses_pods = matches!(dependency, Dependency::Operator | Dependency::Label(_));
            let created = history
                .creations
                .iter()
                .find(|(other, time)| *other == workload && *time >= interruption.start);
            // The delay doubles, so it is at most as long as the refusals lasted.
            let retry = Span::new(wait.end, 2.0 * wait.end - waiting.start);
            if let Some((_, time)) =
                created.filter(|(_, time)| refuses_pods && retry.contains(Span::at(*time)))
            {
                self.add(
                    Cause::CreationBackoff,
                    Span::new(wait.end, time + window.seconds()),
                    &[workload],
                    None,
                );
                open.end = open.end.max(time + window.seconds());
            }
        }
    }
}

/// Returns when a fault kept a dependency down. One that is down for another reason, or for too
/// long after its fault, excuses nothing.
pub(crate) fn downtimes(history: &History, dependency: Dependency) -> Vec<Span> {
    let faults = history.faults.iter().filter(|(fault, _)| *fault == Fault::Outage(dependency));
    let mut found = Vec::new();
    for (_, fault) in faults {
        // No probe sees that an agent hangs, and these faults end when their end is observed.
        if !matches!(dependency, Dependency::Operator | Dependency::KeyServers) {
            found.push(*fault);
        }
        let limit = fault.widen(0.0, Window::Failover.seconds());
        let observed =
            history.spans(&State::Down(dependency)).iter().filter(|down| down.overlaps(limit));
        found.extend(observed.map(|down| {
            Span::new((down.start - PROBE_DELAY).max(limit.start), down.end.min(limit.end))
        }));
    }
    found
}
