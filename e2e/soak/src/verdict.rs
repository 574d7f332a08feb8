//! Compares a history with what the manual promises.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::allowances::{Allowances, WATCH_DELAY, downtimes};
use crate::application::{Tier, Twin};
use crate::flow::Flow;
use crate::history::{Denied, Dependency, History, Request, Span, State};
use crate::windows::Window;

/// Seconds by which a protected request can fail before a plain one. Kubernetes acts on the two
/// copies one after the other.
const LEAD: f64 = 10.0;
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
        // The limits page states that these send plaintext to pods that go away.
        let old_sidecar = packet
            .source
            .iter()
            .flat_map(|it| history.spans(&State::OldSidecar(*it)));
        let is_known = { old_sidecar }.any(|it| it.contains(Span::at(packet.time)));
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
    let allowances = Allowances::new(history);
    let unexpected = own.iter().copied().filter(|it| !allowances.cover(it));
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
