//! Compares a history with what the manual promises.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::allowances::{Allowances, Cause, WATCH_DELAY, downtimes};
use crate::application::{Node, Tier, Twin};
use crate::flow::Flow;
use crate::history::{Denied, Dependency, History, Request, Span, State, Subject};
use crate::windows::Window;

/// Seconds by which a protected request can fail before a plain one. Kubernetes acts on the two
/// copies one after the other. A shorter outage of the plain copy excuses less.
const LEAD: f64 = 10.0;
/// Failures with at most this many seconds between them form one outage.
const MAX_GAP: f64 = 10.0;
/// An outage of this many seconds must be reported.
const LASTING: f64 = 60.0;
/// From this many seconds into an outage until its end, a list must have a problem.
const MAX_GREEN: f64 = 120.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    Plaintext,
    Outage,
    Unreported,
    Green,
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
        // The limits page states that these send plaintext to pods that go away.
        let mut old_sidecar =
            packet.source.iter().flat_map(|it| history.spans(&State::OldSidecar(*it)));
        let is_known = old_sidecar.any(|it| it.contains(Span::at(packet.time)));
        let mut tiers = packet.kind.tiers().iter();
        !is_known && tiers.all(|tier| is_encrypted(history, *tier, Span::at(packet.time)))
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
    // The watch and the operator need some time after the API server is back.
    let mut outages = downtimes(history, Dependency::ApiServer).into_iter();
    let is_stale =
        outages.any(|outage| outage.widen(0.0, Window::Failover.seconds()).overlaps(span));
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
        description: format!("{} connections were not denied {:?}", breach.count, breach.key),
    });
    violations.collect()
}

fn outages(history: &History) -> Vec<Violation> {
    let plain = group_failures(history.failures(Twin::Plain));
    let own: Vec<_> = history
        .failures(Twin::Protected)
        .filter(|request| !is_beside_twin(&plain, request.flow, request.span))
        .collect();
    let allowances = Allowances::new(history);
    let unexpected = own.iter().copied().filter(|it| !allowances.cover(it));
    let unexpected = group_failures(unexpected).into_iter().map(|outage| Violation {
        check: Check::Outage,
        span: outage.span,
        description: format!(
            "{} requests of {} failed: {}",
            outage.count, outage.key, outage.first
        ),
    });
    let mut lasting = group_failures(own.iter().copied());
    lasting.retain(|it| it.key != Flow::JOB && it.span.end - it.span.start >= LASTING);
    let green = lasting.iter().filter_map(|outage| {
        Some(Violation {
            check: Check::Green,
            span: find_green_moment(history, outage)?,
            description: format!("{} had long failed, but no status listed a problem", outage.key),
        })
    });
    let unreported = lasting.iter().filter_map(|outage| {
        Some(Violation {
            check: Check::Unreported,
            span: outage.span,
            description: format!(
                "{} failed, but no {} showed it",
                outage.key,
                missing_report(history, &allowances, outage.key, outage.span)?
            ),
        })
    });
    unexpected.chain(unreported).chain(green).collect()
}

/// Without an operator or an API server, the commands say that instead of showing the lists.
fn find_green_moment(history: &History, outage: &Series<Flow>) -> Option<Span> {
    let namespaces = outage.key.kind.tiers().iter().map(|tier| Subject::Namespace(*tier));
    let mut reported = Vec::new();
    for subject in namespaces.chain([Subject::KeyServers]) {
        reported.extend(history.spans(&State::Problem(subject)));
    }
    for dependency in [Dependency::Operator, Dependency::ApiServer] {
        let downtimes = downtimes(history, dependency).into_iter();
        reported.extend(downtimes.map(|down| down.widen(0.0, Window::Failover.seconds())));
    }
    let seconds = (0_u32..).map(|second| outage.span.start + MAX_GREEN + f64::from(second));
    let mut moments = seconds.take_while(|time| *time < outage.span.end).map(Span::at);
    moments.find(|moment| !reported.iter().any(|span| span.contains(*moment)))
}

/// Returns whether one of the `plain` outages explains a failure of the protected `flow`.
fn is_beside_twin(plain: &[Series<Flow>], flow: Flow, span: Span) -> bool {
    plain.iter().filter(|outage| flow.is_comparable_to(outage.key)).any(|outage| {
        let length = outage.span.end - outage.span.start + WATCH_DELAY;
        let lag = length.min(Window::PodReplaced.seconds()) + flow.kind.recovery();
        outage.span.widen(length.min(LEAD), lag).overlaps(span)
    })
}

/// Consecutive seconds with one cause, in which a protected flow failed and its twin did not.
pub(crate) struct ExtraOutage {
    pub(crate) flow: Flow,
    pub(crate) seconds: Range<u32>,
    pub(crate) cause: String,
}

/// Lists the extra outages of the flows that run all the time.
pub(crate) fn list_extra_outages(history: &History) -> Vec<ExtraOutage> {
    let allowances = Allowances::new(history);
    let plain = group_failures(history.failures(Twin::Plain));
    let mut outages = Vec::<ExtraOutage>::new();
    for (flow, second) in
        &list_failed_seconds(history, Twin::Protected) - &list_failed_seconds(history, Twin::Plain)
    {
        let span = Span::at(second.into()).widen(0.0, 1.0);
        let cause = match allowances.find_causes(flow, span).pop() {
            Some(Cause::Window(window)) => format!("{window:?}"),
            Some(cause) => format!("{cause:?}"),
            None if is_beside_twin(&plain, flow, span) => {
                "before or after an outage of the twin".to_owned()
            }
            None => "unexplained".to_owned(),
        };
        match outages.last_mut() {
            Some(last) if (last.flow, last.seconds.end, &last.cause) == (flow, second, &cause) => {
                last.seconds.end += 1;
            }
            _ => outages.push(ExtraOutage { flow, seconds: second..second + 1, cause }),
        }
    }
    outages
}

/// Sums the seconds of [`list_extra_outages`] by cause.
pub(crate) fn count_extra_outage(history: &History) -> BTreeMap<String, usize> {
    let mut seconds = BTreeMap::new();
    for outage in list_extra_outages(history) {
        *seconds.entry(outage.cause).or_default() += outage.seconds.len();
    }
    seconds
}

pub(crate) fn list_failed_seconds(history: &History, twin: Twin) -> BTreeSet<(Flow, u32)> {
    let failures = history.failures(twin).filter(|request| request.flow != Flow::JOB);
    let seconds = |request: &Request| {
        let flow = request.flow;
        (request.span.start as u32..=request.span.end as u32).map(move |second| (flow, second))
    };
    failures.flat_map(seconds).collect()
}

fn missing_report(
    history: &History,
    allowances: &Allowances,
    flow: Flow,
    outage: Span,
) -> Option<&'static str> {
    let causes = allowances.find_causes(flow, outage);
    let was_down =
        |dependency| downtimes(history, dependency).iter().any(|down| down.overlaps(outage));
    let is_about_flow = |subject: &Subject| match *subject {
        Subject::Pod(workload) => flow.passes(workload),
        Subject::Namespace(tier) => flow.kind.tiers().contains(&tier),
        Subject::Agents => Node::ALL
            .into_iter()
            .any(|node| flow.passes_node(node) && was_down(Dependency::Agent(node))),
        Subject::Operator => {
            causes.contains(&Cause::WaitsFor(Dependency::Operator))
                || causes.contains(&Cause::StaleEndpoints)
        }
        Subject::KeyServers => causes.contains(&Cause::WaitsFor(Dependency::KeyServers)),
    };
    let states =
        history.states.iter().filter(|(_, spans)| spans.iter().any(|span| span.overlaps(outage)));
    let during: Vec<_> = states.map(|(state, _)| state).collect();
    let has_alert = during
        .iter()
        .any(|state| matches!(state, State::Alert(_, subject) if is_about_flow(subject)));
    let has_condition = during
        .iter()
        .any(|state| matches!(state, State::Condition(_, subject) if is_about_flow(subject)));
    if !has_alert {
        Some("alert")
    } else if !has_condition && !was_down(Dependency::Operator) && !was_down(Dependency::ApiServer)
    {
        Some("condition")
    } else {
        None
    }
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
            _ => all.push(Series { key, span, count: 1, first: detail.to_owned() }),
        }
    }
    by_key.into_values().flatten().collect()
}
