//! The verdicts of a past time, as the user's Prometheus has recorded them. Times are Unix seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::text::to_single_line;
use operator_core::traffic::verdict::Answer;
use serde::Serialize;
use serde_json::{Value, json};

use super::format_time;
use crate::cluster::error::ClusterError;
use crate::cluster::prometheus::{Prometheus, Series};

const STEP_SECONDS: i64 = 60;
/// Each step gets the worst verdict of this time, which must hold a scrape.
const WINDOW: &str = "2m";
/// The time that one query covers, which bounds its response.
const QUERY_SECONDS: i64 = 86_400;

/// Ordered so that the worst is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// The namespace had no pods in scope.
    Idle,
    Yes,
    /// Prometheus has no sample.
    Gap,
    Unknown,
    No,
}

impl State {
    const ALL: [Self; 5] = [Self::Yes, Self::No, Self::Unknown, Self::Gap, Self::Idle];

    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Yes => "yes",
            Self::Gap => "gap",
            Self::Unknown => "unknown",
            Self::No => "no",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) state: State,
    start: i64,
    end: i64,
}

impl Span {
    pub(crate) fn seconds(&self) -> i64 {
        self.end - self.start
    }
}

/// The history of one namespace.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    pub(crate) spans: Vec<Span>,
    border_bytes: i64,
    most_missing: i64,
}

impl Timeline {
    /// Continues the timeline, which begins at `origin`, with `state` until `end`.
    fn extend(&mut self, state: State, origin: i64, end: i64) {
        let start = self.spans.last().map_or(origin, |last| last.end);
        match self.spans.last_mut() {
            _ if end <= start => {}
            Some(last) if last.state == state => last.end = end,
            _ => self.spans.push(Span { state, start, end }),
        }
    }

    fn seconds_in(&self, state: State) -> i64 {
        let spans = self.spans.iter().filter(|span| span.state == state);
        spans.map(Span::seconds).sum()
    }
}

pub(crate) struct History {
    start: i64,
    end: i64,
    pub(crate) namespaces: BTreeMap<String, Timeline>,
}

fn to_answer(worst: Option<State>) -> Answer {
    match worst {
        Some(State::Yes) => Answer::Yes,
        Some(State::No) => Answer::No,
        _ => Answer::Unknown,
    }
}

fn namespace_of(series: &Series) -> String {
    to_single_line(series.metric.get("workload_namespace").map_or("", String::as_str))
}

fn format_duration(seconds: i64) -> String {
    let minutes = seconds / 60;
    let parts = [(minutes / 1440, "d"), (minutes / 60 % 24, "h"), (minutes % 60, "m")];
    let parts = parts.into_iter().filter(|(count, _)| *count > 0);
    let text: String = parts.map(|(count, unit)| format!("{count}{unit}")).collect();
    if text.is_empty() { "-".to_owned() } else { text }
}

impl History {
    pub(crate) const COLUMNS: [&str; 9] =
        ["namespace", "verdict", "yes", "no", "unknown", "gap", "idle", "border", "missing"];

    /// Reads the series that have the `labels`. The `expected` namespaces are listed even if they
    /// have none.
    pub(crate) async fn fetch(
        prometheus: &Prometheus,
        labels: &[(String, String)],
        expected: impl Iterator<Item = String>,
        length: Duration,
    ) -> Result<Self, ClusterError> {
        let seconds = length.as_secs().cast_signed();
        // Long-term stores align a range query to its step, which would leave a gap at the end.
        let end = super::now() / STEP_SECONDS * STEP_SECONDS;
        let start = end - seconds;
        let mut namespaces: BTreeMap<_, _> =
            expected.map(|name| (name, Timeline::default())).collect();
        let labels = labels.iter();
        let labels: Vec<_> =
            labels.map(|(name, value)| format!("{name}={}", json!(value))).collect();
        let select = |metric: &str| format!("getvpn_operator_{metric}{{{}}}", labels.join(","));

        let verdicts = format!(
            "max by (workload_namespace, verdict) (max_over_time({}[{WINDOW}])) == 1",
            select("encryption_verdict")
        );
        for from in (start..end).step_by(QUERY_SECONDS as usize) {
            let range = [from + STEP_SECONDS, end.min(from + QUERY_SECONDS)];
            let mut worst = BTreeMap::<_, BTreeMap<i64, State>>::new();
            for series in prometheus.query_range(&verdicts, range, STEP_SECONDS).await? {
                let label = series.metric.get("verdict").map(String::as_str);
                let state = State::ALL.into_iter().find(|state| Some(state.as_str()) == label);
                let state = state.unwrap_or(State::Unknown);
                let steps = worst.entry(namespace_of(&series)).or_default();
                for (time, _) in series.values {
                    let step = steps.entry(time as i64).or_insert(state);
                    *step = state.max(*step);
                }
            }
            for (namespace, steps) in worst {
                let timeline = namespaces.entry(namespace).or_default();
                for (time, state) in steps {
                    timeline.extend(State::Gap, start, time - STEP_SECONDS);
                    timeline.extend(state, start, time.min(end));
                }
            }
        }

        let total = async |outer: &str, inner: &str, metric: &str| {
            let query = format!(
                "{outer} by (workload_namespace) ({inner}({}[{seconds}s]))",
                select(metric)
            );
            let all = prometheus.query(&query, end).await?;
            let values = all.iter().filter_map(|series| {
                let value: f64 = series.value.as_ref()?.1.parse().ok()?;
                Some((namespace_of(series), value as i64))
            });
            Ok::<_, ClusterError>(values.collect::<BTreeMap<_, _>>())
        };
        let border = total("sum", "increase", "border_bytes_total").await?;
        let missing = total("max", "max_over_time", "missing_members").await?;
        for (name, timeline) in &mut namespaces {
            timeline.extend(State::Gap, start, end);
            timeline.border_bytes = border.get(name).copied().unwrap_or(0);
            timeline.most_missing = missing.get(name).copied().unwrap_or(0);
        }
        Ok(Self { start, end, namespaces })
    }

    fn states(&self) -> impl Iterator<Item = State> {
        let spans = self.namespaces.values().flat_map(|timeline| &timeline.spans);
        spans.map(|span| span.state)
    }

    pub(crate) fn answer(&self) -> Answer {
        to_answer(self.states().max())
    }

    pub(crate) fn describe(&self) -> String {
        let result = match self.answer() {
            Answer::Yes => "the verdict was always yes",
            Answer::No => "the verdict was no at times",
            Answer::Unknown if self.states().all(|state| state == State::Gap) => {
                "Prometheus has no verdict; it must scrape the operator"
            }
            Answer::Unknown => "no verdict was no, but the record is incomplete",
        };
        let [start, end] = [self.start, self.end].map(format_time);
        format!("From {start} to {end}, {result}.")
    }

    /// Returns a row with the [`Self::COLUMNS`] for each namespace.
    pub(crate) fn rows(&self) -> impl Iterator<Item = Vec<String>> {
        self.namespaces.iter().map(|(name, timeline)| {
            let answer = to_answer(timeline.spans.iter().map(|span| span.state).max());
            let mut row = vec![name.clone(), answer.as_str().to_owned()];
            row.extend(State::ALL.map(|state| format_duration(timeline.seconds_in(state))));
            row.push(super::traffic::format_bytes(timeline.border_bytes));
            row.push(timeline.most_missing.to_string());
            row
        })
    }

    /// Lists the namespace, state, start and end of each time without the verdict yes.
    pub(crate) fn list_exceptions(&self) -> impl Iterator<Item = Value> {
        self.namespaces.iter().flat_map(|(name, timeline)| {
            let spans = timeline.spans.iter().filter(|span| span.state > State::Yes);
            spans.map(move |span| {
                let [start, end] = [span.start, span.end].map(format_time);
                json!([name, span.state, start, end])
            })
        })
    }

    pub(crate) fn to_json(&self) -> Value {
        let namespaces = self.namespaces.iter().map(|(name, timeline)| {
            let periods = timeline.spans.iter().map(|span| {
                let [start, end] = [span.start, span.end].map(format_time);
                json!({ "state": span.state, "startTime": start, "endTime": end })
            });
            let seconds = State::ALL.map(|state| (state.as_str(), timeline.seconds_in(state)));
            json!({
                "namespace": name,
                "answer": to_answer(timeline.spans.iter().map(|span| span.state).max()),
                "seconds": Value::from_iter(seconds),
                "borderBytes": timeline.border_bytes,
                "mostMissingMembers": timeline.most_missing,
                "periods": periods.collect::<Value>(),
            })
        });
        json!({
            "answer": self.answer(),
            "sinceTime": format_time(self.start),
            "untilTime": format_time(self.end),
            "namespaces": namespaces.collect::<Value>(),
        })
    }
}
