//! Merges what the two ends of each conversation have counted, and finds what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crds::feed::{FlowDirection, Treatment, Verdict};
use crds::text::to_single_line;
use crds::v1alpha1::{Edge, GroupMember, Keying, PeerKind, TrafficStatus};
use kube::ResourceExt;
use operator_core::objects::list_utils::counted;
use operator_core::traffic::drops::DropKind;
use serde::Serialize;
use serde_json::{Value, json};

use super::{format_time, now};
use crate::cluster::addresses::namespaced_name;

/// The operator rewrites a status every minute or two, so an older one has been abandoned.
const MAX_STATUS_AGE_SECONDS: i64 = 180;

/// One end of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Party {
    pub(super) kind: PeerKind,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Party {
    fn new(kind: PeerKind, qualified_name: &str) -> Self {
        let (namespace, name) = qualified_name
            .split_once('/')
            .unwrap_or(("", qualified_name));
        let name = match kind {
            PeerKind::Node => "nodes",
            PeerKind::Overflow => "(overflow)",
            _ => name,
        };
        Self {
            kind,
            namespace: to_single_line(namespace),
            name: to_single_line(name),
        }
    }

    /// Returns what precedes the name.
    pub(super) fn prefix(&self) -> String {
        match self.kind {
            _ if self.namespace.is_empty() => String::new(),
            PeerKind::Service => format!("Service {}/", self.namespace),
            PeerKind::Host => format!("host {}/", self.namespace),
            _ => format!("{}/", self.namespace),
        }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.prefix(), self.name)
    }
}

/// An edge as both of its ends see it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Conversation {
    pub(super) client: Party,
    pub(super) server: Party,
    protocol_number: i32,
    port: i32,
    verdict: Verdict,
    pub(crate) treatment: Treatment,
    pair_keys: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    drop_reason: Option<String>,
    pub(super) exceptions: BTreeSet<String>,
    pub(super) bytes: i64,
}

impl Conversation {
    pub(crate) const COLUMNS: [&str; 6] =
        ["client", "server", "port", "volume", "verdict", "reason"];

    fn new(own: Party, edge: &Edge) -> Self {
        let peer = Party::new(edge.peer_kind, &edge.peer);
        let (client, server) = if edge.direction == FlowDirection::Outbound {
            (own, peer)
        } else {
            (peer, own)
        };
        let Edge {
            protocol_number,
            port,
            treatment,
            ..
        } = *edge;
        Self {
            client,
            server,
            protocol_number,
            port,
            verdict: treatment.verdict(),
            treatment,
            pair_keys: edge.keying == Keying::Pairs,
            drop_reason: edge.drop_reason.as_deref().map(to_single_line),
            exceptions: BTreeSet::new(),
            bytes: 0,
        }
    }

    pub(crate) fn cells(&self) -> Vec<String> {
        vec![
            self.client.to_string(),
            self.server.to_string(),
            format_port(self.protocol_number, self.port),
            format_bytes(self.bytes),
            self.verdict.as_str().to_owned(),
            match &self.drop_reason {
                Some(label) => DropKind::find(label)
                    .map_or(label.as_str(), |kind| kind.summary)
                    .to_owned(),
                None if self.pair_keys => "pair keys".to_owned(),
                None => describe_reason(self.treatment, &self.exceptions),
            },
        ]
    }
}

pub(crate) fn describe_reason(treatment: Treatment, exceptions: &BTreeSet<String>) -> String {
    match treatment {
        Treatment::Encrypted => "-",
        Treatment::Exception if exceptions.is_empty() => "preset, bypass or Deny rule",
        Treatment::Exception => {
            return Vec::from_iter(exceptions.iter().map(|it| to_single_line(it))).join(", ");
        }
        Treatment::NoRule => "no rule matches",
        Treatment::Migrating => "migration not complete",
        Treatment::Outsider => "not a member",
        Treatment::Unclassified => "not recorded",
        Treatment::OutsiderRefused => "not a member; refused",
        Treatment::PlaintextRefused => "arrived unencrypted",
        Treatment::NetworkPolicy => "NetworkPolicy",
    }
    .to_owned()
}

pub(crate) fn format_port(protocol_number: i32, port: i32) -> String {
    match protocol_number {
        0 => "-".to_owned(),
        1 | 58 => "ICMP".to_owned(),
        6 => format!("{port}/TCP"),
        17 => format!("{port}/UDP"),
        132 => format!("{port}/SCTP"),
        number => format!("protocol {number}"),
    }
}

pub(super) fn format_bytes(bytes: i64) -> String {
    let unit = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")]
        .into_iter()
        .find(|it| bytes as f64 >= it.0);
    unit.map_or_else(
        || format!("{bytes} B"),
        |(size, name)| format!("{:.1} {name}", bytes as f64 / size),
    )
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MissingData {
    pub(crate) group_member: String,
    pub(crate) reason: String,
}

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) edges: Vec<Conversation>,
    pub(crate) missing: Vec<MissingData>,
    /// The parties that are known to be members.
    pub(super) members: BTreeSet<Party>,
    reporting: usize,
    /// The start and the end of each GroupMember's period.
    periods: Vec<(i64, i64)>,
}

/// Returns the traffic of a GroupMember, unless it is out of date.
pub(super) fn current_status(member: &GroupMember) -> Option<&TrafficStatus> {
    let status = member.status.as_ref()?.traffic.as_ref();
    status.filter(|it| now() - it.update_time.0.as_second() <= MAX_STATUS_AGE_SECONDS)
}

fn describe_missing_data(member: &GroupMember) -> Option<String> {
    if let Some(traffic) = current_status(member) {
        let silent = traffic.silent.unsigned_abs() as usize;
        let more = if silent > traffic.silent_names.len() {
            ", ..."
        } else {
            ""
        };
        return (silent > 0).then(|| {
            format!(
                "{} did not report: {}{more}",
                counted(silent, "member", "members"),
                traffic.silent_names.join(", ")
            )
        });
    }
    let status = member.status.as_ref();
    if let Some(traffic) = status.and_then(|it| it.traffic.as_ref()) {
        return Some(format!(
            "the operator last updated it at {}",
            traffic.update_time.0
        ));
    }
    let is_empty = status
        .and_then(|it| it.pods.as_ref())
        .is_some_and(|it| it.injected == 0);
    (!is_empty).then(|| "no counts; they come only from pods and joined hosts of a group with a `between: Members` rule".to_owned())
}

impl Traffic {
    pub(crate) fn new(members: &[GroupMember]) -> Self {
        let (mut traffic, mut merged) = (
            Self::default(),
            BTreeMap::<Conversation, ([i64; 2], BTreeSet<String>)>::new(),
        );
        for member in members {
            traffic
                .missing
                .extend(describe_missing_data(member).map(|reason| MissingData {
                    group_member: namespaced_name(member),
                    reason,
                }));
            let Some(status) = current_status(member) else {
                continue;
            };
            traffic.reporting += status.reporting.unsigned_abs() as usize;
            traffic.periods.push((
                status.since_time.0.as_second(),
                status.update_time.0.as_second(),
            ));
            for edge in &status.edges {
                let kind = match member.spec.host {
                    _ if edge.workload.is_empty() => PeerKind::Overflow,
                    Some(_) => PeerKind::Host,
                    None => PeerKind::Workload,
                };
                let own = Party::new(
                    kind,
                    &format!(
                        "{}/{}",
                        member.namespace().unwrap_or_default(),
                        edge.workload
                    ),
                );
                let (sides, exceptions) = merged
                    .entry(Conversation::new(own.clone(), edge))
                    .or_default();
                let side = &mut sides[usize::from(edge.direction == FlowDirection::Inbound)];
                *side = side.saturating_add(edge.bytes);
                exceptions.extend(edge.exception.clone());
                traffic.members.insert(own);
                traffic.members.extend(
                    (edge.treatment == Treatment::Encrypted)
                        .then(|| Party::new(edge.peer_kind, &edge.peer)),
                );
            }
        }
        // Both ends count the same packets, but they report at different times.
        let finish = |(key, ([client, server], exceptions)): (_, ([i64; 2], _))| Conversation {
            bytes: i64::max(client, server),
            exceptions,
            ..key
        };
        traffic.edges = merged.into_iter().map(finish).collect();
        traffic
    }

    fn bytes(&self, verdict: Verdict) -> i64 {
        self.edges
            .iter()
            .filter(|it| it.verdict == verdict)
            .fold(0, |sum, it| it.bytes.saturating_add(sum))
    }

    fn unexplained(&self) -> usize {
        self.edges
            .iter()
            .filter(|it| it.treatment.is_unexplained())
            .count()
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.reporting > 0 && self.missing.is_empty() && self.unexplained() == 0
    }

    /// Returns the result in one sentence.
    pub(crate) fn verdict(&self) -> String {
        if self.reporting == 0 {
            return "No member has reported its traffic, so it is unknown what is encrypted."
                .to_owned();
        }
        let [encrypted, plaintext] =
            [Verdict::Encrypted, Verdict::Plaintext].map(|it| self.bytes(it));
        let (total, members) = (
            encrypted.saturating_add(plaintext),
            counted(self.reporting, "member", "members"),
        );
        // Rounds down, so that 100 % is exact.
        let share = match (i128::from(encrypted) * 1000).checked_div(total.into()) {
            Some(it) => format!(
                "{members} encrypted {}.{} % of {}",
                it / 10,
                it % 10,
                format_bytes(total)
            ),
            None => format!("{members} counted no bytes"),
        };
        let unexplained = format!(
            "{} carried plaintext that no exception explains",
            counted(self.unexplained(), "edge", "edges")
        );
        let missing = format!(
            "Data of {} is missing",
            counted(self.missing.len(), "GroupMember", "GroupMembers")
        );
        match (self.missing.len(), self.unexplained()) {
            (0, 0) if plaintext == 0 => format!("{share}."),
            (0, 0) => format!("{share}, and exceptions explain all the rest."),
            (0, _) => format!("{unexplained}; {share}."),
            (_, 0) => format!("{missing}, so the result is incomplete; {share}."),
            _ => format!("{missing}, and {unexplained}; {share}."),
        }
    }

    /// Returns the earliest start, the latest start and the latest end.
    fn period(&self) -> Option<[String; 3]> {
        let starts = self.periods.iter().map(|it| it.0);
        Some(
            [
                starts.clone().min()?,
                starts.max()?,
                self.periods.iter().map(|it| it.1).max()?,
            ]
            .map(format_time),
        )
    }

    pub(crate) fn describe_period(&self) -> String {
        match self.period() {
            None => "No period is covered.".to_owned(),
            Some([first, last, end]) if first == last => format!("Counted from {first} to {end}."),
            Some([first, last, end]) => {
                format!("Counted from {last} to {end}, and for some members from {first}.")
            }
        }
    }

    pub(crate) fn summary(&self) -> Value {
        let bytes = [Verdict::Encrypted, Verdict::Plaintext, Verdict::Dropped]
            .map(|it| (it.as_str(), self.bytes(it)));
        json!({
            "verdict": self.verdict(),
            "passed": self.has_passed(),
            "period": self.period().map(|[first, last, end]| json!({ "earliestTime": first, "sinceTime": last, "untilTime": end })),
            "reportingMembers": self.reporting,
            "missing": self.missing,
            "bytes": Value::from_iter(bytes),
        })
    }

    /// Returns the summary, with the edges under `key`.
    pub(crate) fn to_json(&self, key: &str) -> Value {
        let mut object = self.summary();
        object[key] = json!(self.edges);
        object
    }
}
