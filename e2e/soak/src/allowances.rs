//! Derives from the faults when the manual allows traffic to fail.

use crate::application::{Node, Tier, Workload};
use crate::history::{Dependency, Fault, History, Request, Span, State};
use crate::windows::Window;

/// Seconds by which the observed objects can lag behind the API server's.
pub(crate) const WATCH_DELAY: f64 = 2.0;

/// A time in which traffic may fail if it passes `workload`, and a pod on `node` if there is one.
struct Allowance {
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
                        this.add(
                            extend(history, *workload, *window, *span),
                            &[*workload],
                            None,
                        );
                    }
                }
                Fault::Loss(workloads) => this.add(
                    span.widen(0.0, Window::PodReplaced.seconds()),
                    workloads,
                    None,
                ),
                Fault::Outage(Dependency::Agent(node)) => {
                    this.add_stale_endpoints(history, *span, Some(*node));
                    this.add_skipped_members(history, *span, *node);
                }
                Fault::Outage(Dependency::Operator) if history.has_sidecars => {
                    this.add_stale_endpoints(history, *span, None);
                }
                Fault::Outage(_) => {}
            }
        }
        for workload in Workload::ALL {
            for span in history.spans(&State::MarkedUnready(workload)) {
                this.add(span.widen(WATCH_DELAY, WATCH_DELAY), &[workload], None);
            }
        }
        if history.has_sidecars {
            this.add_restarts(history);
        }
        this
    }

    pub(crate) fn cover(&self, request: &Request) -> bool {
        let (flow, span) = (
            request.flow,
            request.span.widen(request.flow.kind.recovery(), 0.0),
        );
        let passes = |node: Node| node.workloads().into_iter().any(|it| flow.passes(it));
        { self.0.iter() }.any(|it| {
            it.span.overlaps(span) && flow.passes(it.workload) && it.node.is_none_or(passes)
        })
    }

    fn add(&mut self, span: Span, workloads: &[Workload], node: Option<Node>) {
        self.0.extend(workloads.iter().map(|&workload| Allowance {
            span,
            workload,
            node,
        }));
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
                self.add(
                    extend(history, workload, Window::SidecarsChanged, restart),
                    &[workload],
                    None,
                );
            }
        }
    }

    /// Members keep their endpoints while nothing updates them.
    fn add_stale_endpoints(&mut self, history: &History, outage: Span, node: Option<Node>) {
        let stale = outage.widen(WATCH_DELAY, Window::Failover.seconds());
        for (workload, _, time) in &history.endpoint_changes {
            if stale.contains(Span::at(*time)) {
                self.add(Span::new(time - WATCH_DELAY, stale.end), &[*workload], node);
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
        let migration = Tier::ALL
            .map(protected_until)
            .into_iter()
            .fold(f64::INFINITY, f64::min);
        if migration < outage.end {
            let end = outage.end + Window::SkippedMember.seconds();
            self.add(Span::new(migration, end), &node.workloads(), None);
        }
    }
}

/// Adds the window to an interruption, and the time that it waits for its dependencies.
fn extend(history: &History, workload: Workload, window: Window, interruption: Span) -> Span {
    let node = workload.node();
    let restart = [Dependency::KeyServers, Dependency::Agent(node)];
    let start = [
        Dependency::Operator,
        Dependency::Kubelet(node),
        Dependency::Label(workload.tier()),
    ];
    let dependencies = match window {
        Window::FirewallOpened | Window::SkippedMember | Window::Failover => vec![],
        Window::MemberKilled | Window::MemberHung | Window::ContainerRestarted => restart.to_vec(),
        Window::PodReplaced | Window::NodeBooted | Window::SidecarsChanged => {
            [&restart[..], &start].concat()
        }
    };
    let mut waits = Vec::from_iter(dependencies.iter().flat_map(|it| downtimes(history, *it)));
    waits.sort_by(|a, b| a.start.total_cmp(&b.start));
    let mut span = interruption.widen(0.0, window.seconds());
    for wait in waits {
        if wait.overlaps(span) {
            let waited = wait.end - wait.start.max(span.start);
            let retry_delay = (waited - Window::Failover.seconds()).max(0.0);
            span.end = span.end.max(wait.end + retry_delay + window.seconds());
        }
    }
    span
}

/// Returns when a dependency was down or recovering.
pub(crate) fn downtimes(history: &History, dependency: Dependency) -> impl Iterator<Item = Span> {
    let outages = history
        .faults
        .iter()
        .filter(move |(fault, _)| *fault == Fault::Outage(dependency));
    outages.map(|(_, span)| span.widen(0.0, Window::Failover.seconds()))
}
