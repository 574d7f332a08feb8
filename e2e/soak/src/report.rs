//! Writes the timeline and the summary of a run.

use std::collections::BTreeSet;

use crate::allowances::Allowances;
use crate::application::Twin;
use crate::flow::Flow;
use crate::history::{History, Span};
use crate::verdict::{self, ExtraOutage, Violation};
use crate::world::World;

/// Returns all that happened, one line for each thing, with its time.
pub(crate) fn timeline(
    world: &World,
    history: &History,
    violations: &[Violation],
) -> Vec<(f64, String)> {
    let mut lines = history.notes.clone();
    let mut add = |span: Span, text: String| {
        lines.push((span.start, format!("{text}{}", until(world, span))))
    };
    for twin in Twin::BOTH {
        for it in verdict::group_failures(history.failures(twin)) {
            add(it.span, format!("{} {}: {} failed ({})", twin.name(), it.key, it.count, it.first));
        }
    }
    for ExtraOutage { flow, seconds, cause } in verdict::list_extra_outages(history) {
        let span = Span::new(seconds.start.into(), seconds.end.into());
        let mut failures = history.failures(Twin::Protected);
        let first = failures.find(|it| it.flow == flow && it.span.overlaps(span));
        let error = first.and_then(|it| it.error.as_deref()).unwrap_or_default();
        add(span, format!("EXTRA {} s of {flow}: {cause} ({error})", seconds.len()));
    }
    let packets = history.plaintext.iter().map(|it| ((), Span::at(it.time), &*it.packet));
    for it in verdict::group(packets) {
        add(it.span, format!("{} readable packets", it.count));
    }
    for (state, spans) in &history.states {
        for span in spans {
            add(*span, format!("{state:?}"));
        }
    }
    lines.extend(violations.iter().map(|it| (it.span.start, describe(world, it))));
    lines.sort_by(|a, b| a.0.total_cmp(&b.0));
    for (time, line) in &mut lines {
        *line = format!("{}  {line}\n", world.clock(*time));
    }
    lines
}

pub(crate) fn describe(world: &World, violation: &Violation) -> String {
    let Violation { check, span, description } = violation;
    format!("FAILED {check:?}: {description}{}", until(world, *span))
}

fn until(world: &World, span: Span) -> String {
    if span.end.is_finite() && span.end > span.start {
        format!(", until {}", world.clock(span.end))
    } else {
        String::new()
    }
}

pub(crate) fn summary(history: &History) -> String {
    let requests = |twin| {
        let all = history.requests.iter();
        all.filter(move |it| it.twin == twin && it.span.start >= history.ready_at)
    };
    let mut lines = Vec::from(Twin::BOTH.map(|twin| {
        let failed = history.failures(twin).count();
        let all = requests(twin).count();
        format!("{}: {failed} of {all} requests failed", twin.name())
    }));
    let mut extra = Vec::from_iter(verdict::count_extra_outage(history));
    extra.sort_by_key(|(_, seconds)| std::cmp::Reverse(*seconds));
    let [protected, plain] = Twin::BOTH.map(|twin| verdict::list_failed_seconds(history, twin));
    lines.push(format!(
        "outage, summed over {} flows: {} s of both copies, {} s of only the plain one, {} s of only the protected one:",
        Flow::continuous().count(),
        protected.intersection(&plain).count(),
        plain.difference(&protected).count(),
        protected.difference(&plain).count(),
    ));
    lines.extend(extra.into_iter().map(|(cause, seconds)| format!("{seconds:>7} s  {cause}")));
    let allowances = Allowances::new(history);
    // Count the plain requests, whose rate does not drop while protected ones time out.
    let outside = requests(Twin::Plain).filter(|it| !allowances.cover(it));
    let share = 100 * outside.count() / requests(Twin::Plain).count().max(1);
    lines.push(format!("{share} % of the traffic was outside all windows"));
    let plain: u64 = history.plain_packets.values().sum();
    lines.push(format!("the captures read {plain} marked packets of the plain copy"));
    let kinds: BTreeSet<_> = history.attempts.iter().map(|it| it.0).collect();
    lines.push(format!("{} denied connections were tried: {kinds:?}", history.attempts.len()));
    lines.join("\n")
}
