//! Compares a history with what the manual promises.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::application::{Tier, Twin, Workload};
use crate::flow::Flow;
use crate::history::{Denied, Dependency, Fault, History, Request, Span, State};
use crate::windows::Window;

/// Seconds by which a protected request can fail before a plain one. Kubernetes acts on the two
/// copies one after the other.
const LEAD: f64 = 10.0;
/// Seconds by which the observed status can lag behind the API server's.
const WATCH_DELAY: f64 = 2.0;
/// Failures with at most this many seconds between them form one outage.
const MAX_GAP: f64 = 10.0;
/// An outage of this many seconds must be reported.
const LASTING: f64 = 60.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    Plaintext,
    Outage,
    Unreported,
    Denied,
    Run,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Violation {
    pub(crate) check: Check,
    pub(crate) span: Span,
    pub(crate) description: String,
}

/// Consecutive occurrences of one thing, with the details of the first.
pub(crate) struct Series<K> {
    pub(crate) key: K,
    pub(crate) span: Span,
    pub(crate) count: usize,
    pub(crate) first: String,
}

pub(crate) fn violations(history: &History) -> Vec<Violation> {
    let mut all = plaintext(history);
    all.extend(outages(history));
    all.extend(denied(history));
    all.extend(history.errors.iter().map(|(time, error)| Violation {
        check: Check::Run,
        span: Span::at(*time),
        description: error.clone(),
    }));
    all.sort_by(|a, b| a.span.start.total_cmp(&b.span.start));
    all
}

fn plaintext(history: &History) -> Vec<Violation> {
    let leaks = history.plaintext.iter().filter(|packet| {
        let mut tiers = packet.kind.tiers().iter();
        tiers.all(|tier| is_encrypted(history, *tier, Span::at(packet.time)))
    });
    let leaks = group(leaks.map(|it| (it.kind, Span::at(it.time), &*it.packet)));
    let violations = leaks.into_iter().map(|leak| Violation {
        check: Check::Plaintext,
        span: leak.span,
        description: format!(
            "{} packets of {} were readable: {}",
            leak.count,
            leak.key.name(),
            leak.first
        ),
    });
    violations.collect()
}

fn is_encrypted(history: &History, tier: Tier, span: Span) -> bool {
    let protected = history.spans(&State::Protected(tier));
    protected.iter().any(|it| it.contains(span))
        || status_says(history, &State::Encrypted(tier), span)
}

fn status_says(history: &History, state: &State, span: Span) -> bool {
    let span = span.widen(0.0, WATCH_DELAY);
    let is_stale = downtimes(history, Dependency::ApiServer).any(|it| it.overlaps(span));
    !is_stale && history.spans(state).iter().any(|it| it.contains(span))
}

fn denied(history: &History) -> Vec<Violation> {
    let breaches = history.attempts.iter().filter(|(denied, span, succeeded)| {
        *succeeded
            && match denied {
                Denied::ByNetworkPolicy if history.enforces_policies => true,
                Denied::ByNetworkPolicy => [Tier::Front, Tier::Data].iter().all(|tier| {
                    let protected = history.spans(&State::Protected(*tier));
                    protected.iter().any(|it| it.contains(*span))
                }),
                Denied::AsOutsider => status_says(history, &State::Strict(Tier::Data), *span),
            }
    });
    let breaches = group(breaches.map(|(denied, span, _)| (*denied, *span, "")));
    let violations = breaches.into_iter().map(|breach| Violation {
        check: Check::Denied,
        span: breach.span,
        description: format!(
            "{} connections were not denied {:?}",
            breach.count, breach.key
        ),
    });
    violations.collect()
}

fn outages(history: &History) -> Vec<Violation> {
    let plain = Vec::from_iter(history.failures(Twin::Plain));
    let lag = Window::PodReplaced.seconds();
    let own = Vec::from_iter(history.failures(Twin::Protected).filter(|request| {
        let nearby = request.span.widen(lag + request.flow.kind.recovery(), LEAD);
        !{ plain.iter() }
            .any(|it| request.flow.is_comparable_to(it.flow) && it.span.overlaps(nearby))
    }));
    let windows = windows(history);
    let unexpected = own.iter().copied().filter(|it| !is_in_window(&windows, it));
    let unexpected = group_failures(unexpected)
        .into_iter()
        .map(|outage| Violation {
            check: Check::Outage,
            span: outage.span,
            description: format!(
                "{} requests of {} failed: {}",
                outage.count, outage.key, outage.first
            ),
        });
    let lasting = group_failures(own.iter().copied()).into_iter();
    let lasting =
        lasting.filter(|it| it.key != Flow::JOB && it.span.end - it.span.start >= LASTING);
    let unreported = lasting.filter_map(|outage| {
        Some(Violation {
            check: Check::Unreported,
            span: outage.span,
            description: format!(
                "{} failed, but no {} showed it",
                outage.key,
                missing_report(history, outage.span)?
            ),
        })
    });
    unexpected.chain(unreported).collect()
}

fn missing_report(history: &History, outage: Span) -> Option<&'static str> {
    let states = history.states.iter();
    let during = states.filter(|(_, spans)| spans.iter().any(|it| it.overlaps(outage)));
    let during = Vec::from_iter(during.map(|(state, _)| state));
    let has_operator = !downtimes(history, Dependency::Operator).any(|it| it.overlaps(outage));
    if !during.iter().any(|state| matches!(state, State::Alert(_))) {
        Some("alert")
    } else if has_operator
        && !during
            .iter()
            .any(|state| matches!(state, State::Condition(_)))
    {
        Some("condition")
    } else {
        None
    }
}

pub(crate) fn is_in_window(windows: &[(Workload, Span)], request: &Request) -> bool {
    let span = request.span.widen(request.flow.kind.recovery(), 0.0);
    { windows.iter() }
        .any(|(workload, window)| window.overlaps(span) && request.flow.passes(*workload))
}

/// Returns when traffic that passes a workload may fail.
pub(crate) fn windows(history: &History) -> Vec<(Workload, Span)> {
    let mut windows = Vec::new();
    for (fault, span) in &history.faults {
        match fault {
            Fault::Interruption(workloads, window) => {
                let extend = |it: &Workload| (*it, extend(history, *it, *window, *span));
                windows.extend(workloads.iter().map(extend));
            }
            Fault::Loss(workloads) => {
                let span = span.widen(0.0, Window::PodReplaced.seconds());
                windows.extend(workloads.iter().map(|it| (*it, span)));
            }
            Fault::Outage(_) => {}
        }
    }
    // Members keep their endpoints while nothing updates them.
    let stale_feeds = history
        .faults
        .iter()
        .filter_map(|(fault, span)| match fault {
            Fault::Outage(Dependency::Agent(_)) => Some(*span),
            Fault::Outage(Dependency::Operator) if history.has_sidecars => Some(*span),
            _ => None,
        });
    for stale in stale_feeds.map(|span| span.widen(WATCH_DELAY, Window::Failover.seconds())) {
        let changes = history.endpoint_changes.iter();
        let missed = changes.filter(|(_, time)| stale.contains(Span::at(*time)));
        windows.extend(
            missed.map(|(workload, time)| (*workload, Span::new(time - WATCH_DELAY, stale.end))),
        );
    }
    windows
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
        Window::FirewallOpened | Window::Failover => vec![],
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
fn downtimes(history: &History, dependency: Dependency) -> impl Iterator<Item = Span> {
    let outages = history
        .faults
        .iter()
        .filter(move |(fault, _)| *fault == Fault::Outage(dependency));
    outages.map(|(_, span)| span.widen(0.0, Window::Failover.seconds()))
}

pub(crate) fn group_failures<'a>(requests: impl Iterator<Item = &'a Request>) -> Vec<Series<Flow>> {
    group(requests.map(|it| (it.flow, it.span, it.error.as_deref().unwrap_or_default())))
}

pub(crate) fn group<'a, K: Ord + Copy>(
    items: impl Iterator<Item = (K, Span, &'a str)>,
) -> Vec<Series<K>> {
    let mut by_key = BTreeMap::<K, Vec<Series<K>>>::new();
    for (key, span, detail) in items {
        let all = by_key.entry(key).or_default();
        match all.last_mut() {
            Some(last) if span.start - last.span.end <= MAX_GAP => {
                last.span.end = last.span.end.max(span.end);
                last.count += 1;
            }
            _ => all.push(Series {
                key,
                span,
                count: 1,
                first: detail.to_owned(),
            }),
        }
    }
    by_key.into_values().flatten().collect()
}
