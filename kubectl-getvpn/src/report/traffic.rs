//! Merges what the two ends of each conversation have counted, and finds what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crds::feed::{FlowDirection, Treatment, Verdict};
use crds::text::to_single_line;
use crds::v1alpha1::{Edge, GroupMember, Keying, PeerKind, Relation};
use kube::ResourceExt;
use operator_core::link::is_over_link;
use operator_core::objects::list_utils::counted;
use operator_core::objects::list_utils::join_truncated;
use operator_core::pods::namespace_protection::cold_start::is_platform_namespace;
use operator_core::traffic::drops::DropKind;
use operator_core::traffic::edges::is_preset_label;
use operator_core::traffic::verdict::{
    Answer, Judgement, current_status, describe_absent_status, describe_silence,
    describe_treatment, judge,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{format_time, now};
use crate::cluster::addresses::namespaced_name;

/// One end of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Party {
    pub(super) kind: PeerKind,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Party {
    fn new(kind: PeerKind, qualified_name: &str) -> Self {
        let (namespace, name) = qualified_name.split_once('/').unwrap_or(("", qualified_name));
        let name = match kind {
            PeerKind::Node => "nodes",
            PeerKind::Overflow => "(overflow)",
            _ => name,
        };
        Self { kind, namespace: to_single_line(namespace), name: to_single_line(name) }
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
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    link_key: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    drop_reason: Option<String>,
    pub(super) exceptions: BTreeSet<String>,
    /// `None` unless it is plaintext.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) relation: Option<Relation>,
    pub(super) bytes: i64,
}

impl Conversation {
    pub(crate) const COLUMNS: [&str; 6] =
        ["client", "server", "port", "volume", "verdict", "reason"];

    fn new(own: Party, edge: &Edge) -> Self {
        let peer = Party::new(edge.peer_kind, &edge.peer);
        let (client, server) =
            if edge.direction == FlowDirection::Outbound { (own, peer) } else { (peer, own) };
        let Edge { protocol_number, port, treatment, .. } = *edge;
        Self {
            client,
            server,
            protocol_number,
            port,
            verdict: treatment.verdict(),
            treatment,
            pair_keys: edge.keying == Keying::Pairs,
            link_key: treatment == Treatment::Encrypted && is_over_link(edge),
            drop_reason: edge.drop_reason.as_deref().map(to_single_line),
            exceptions: BTreeSet::new(),
            relation: None,
            bytes: 0,
        }
    }

    /// Returns whether it is plaintext with something out of scope that no preset covers.
    pub(crate) fn crosses_border(&self) -> bool {
        self.relation == Some(Relation::Border)
            && !self.exceptions.iter().any(|label| is_preset_label(label))
    }

    /// Says how to encrypt or allow a conversation across the border.
    pub(crate) fn describe_remedy(&self, members: &BTreeSet<Party>) -> String {
        if self.treatment == Treatment::Exception {
            let reason = describe_reason(self.treatment, &self.exceptions);
            return format!("allowed by {reason}");
        }
        let mut ends = [&self.client, &self.server].into_iter();
        let outsider = ends.find(|party| !members.contains(party));
        let Party { kind, namespace, .. } = outsider.unwrap_or(&self.client);
        let field = match kind {
            PeerKind::Workload => "bypassPods",
            _ => "bypass",
        };
        let is_protected = members.iter().any(|party| party.namespace == *namespace);
        match kind {
            PeerKind::Workload | PeerKind::Service
                if !(is_protected || is_platform_namespace(namespace)) =>
            {
                format!("`protect namespace {namespace}`, or allow it in `{field}`")
            }
            PeerKind::Address => format!("join it as a host, or allow it in `{field}`"),
            _ => format!("allow it in `{field}`"),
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
                Some(label) => {
                    DropKind::find(label).map_or(label.as_str(), |kind| kind.summary).to_owned()
                }
                None if self.link_key => "link key".to_owned(),
                None if self.pair_keys => "pair keys".to_owned(),
                None => describe_reason(self.treatment, &self.exceptions),
            },
        ]
    }
}

pub(crate) fn describe_reason(treatment: Treatment, exceptions: &BTreeSet<String>) -> String {
    if treatment == Treatment::Exception && !exceptions.is_empty() {
        exceptions.iter().map(|label| to_single_line(label)).collect::<Vec<_>>().join(", ")
    } else {
        describe_treatment(treatment).to_owned()
    }
}

pub(crate) fn format_port(protocol_number: i32, port: i32) -> String {
    match protocol_number {
        0 => "-".to_owned(),
        1 | 58 => "ICMP".to_owned(),
        6 if port == 0 => "other/TCP".to_owned(),
        17 if port == 0 => "other/UDP".to_owned(),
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

#[derive(Debug)]
pub(crate) struct Traffic {
    pub(crate) judgement: Judgement,
    pub(crate) edges: Vec<Conversation>,
    pub(crate) missing: Vec<MissingData>,
    /// The parties that are known to be members.
    pub(super) members: BTreeSet<Party>,
    /// The start and the end of each GroupMember's period.
    periods: Vec<(i64, i64)>,
}

fn describe_missing_data(member: &GroupMember) -> Option<String> {
    let Some(traffic) = current_status(member, now()) else {
        return describe_absent_status(member);
    };
    let names = traffic.silent_names.iter().map(String::as_str);
    (traffic.silent > 0).then(|| describe_silence(names, traffic.silent.unsigned_abs() as usize))
}

/// Older operators do not record the relation, and neither does a row for an overflow.
fn find_relation(edge: &Edge) -> Option<Relation> {
    edge.relation.or(match edge.treatment {
        Treatment::NoRule | Treatment::Migrating => Some(Relation::InScope),
        other => (other.verdict() == Verdict::Plaintext).then_some(Relation::Border),
    })
}

/// What the two ends of a conversation have counted.
#[derive(Default)]
struct Sides {
    bytes: [i64; 2],
    exceptions: BTreeSet<String>,
    relation: Option<Relation>,
}

impl Traffic {
    pub(crate) const BORDER_COLUMNS: [&str; 5] = ["client", "server", "port", "volume", "remedy"];

    pub(crate) fn new(members: &[GroupMember]) -> Self {
        let mut traffic = Self {
            judgement: judge(members, now()),
            edges: Vec::new(),
            missing: Vec::new(),
            members: BTreeSet::new(),
            periods: Vec::new(),
        };
        let mut merged = BTreeMap::<Conversation, Sides>::new();
        for member in members {
            traffic.missing.extend(
                describe_missing_data(member)
                    .map(|reason| MissingData { group_member: namespaced_name(member), reason }),
            );
            let Some(status) = current_status(member, now()) else {
                continue;
            };
            traffic
                .periods
                .push((status.since_time.0.as_second(), status.update_time.0.as_second()));
            for edge in &status.edges {
                let kind = match member.spec.host {
                    _ if edge.workload.is_empty() => PeerKind::Overflow,
                    Some(_) => PeerKind::Host,
                    None => PeerKind::Workload,
                };
                let own = Party::new(
                    kind,
                    &format!("{}/{}", member.namespace().unwrap_or_default(), edge.workload),
                );
                let sides = merged.entry(Conversation::new(own.clone(), edge)).or_default();
                let side = &mut sides.bytes[usize::from(edge.direction == FlowDirection::Inbound)];
                *side = side.saturating_add(edge.bytes);
                sides.exceptions.extend(edge.exception.clone());
                sides.relation = sides.relation.into_iter().chain(find_relation(edge)).min();
                traffic.members.insert(own);
                traffic.members.extend(
                    (edge.treatment == Treatment::Encrypted)
                        .then(|| Party::new(edge.peer_kind, &edge.peer)),
                );
            }
        }
        // Both ends count the same packets, but they report at different times.
        let finish = |(key, sides): (Conversation, Sides)| Conversation {
            bytes: i64::max(sides.bytes[0], sides.bytes[1]),
            exceptions: sides.exceptions,
            relation: sides.relation,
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
        self.edges.iter().filter(|it| it.treatment.is_unexplained()).count()
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.judgement.answer == Answer::Yes
            && self.judgement.reporting_members > 0
            && self.missing.is_empty()
            && self.unexplained() == 0
    }

    /// Lists why the verdict is not yes.
    pub(crate) fn describe_reasons(&self) -> impl Iterator<Item = String> {
        let reasons = self.judgement.reasons.iter();
        reasons.map(|reason| match reason.group_member.as_str() {
            "" => reason.message.clone(),
            name => format!("GroupMember {name}: {}", reason.message),
        })
    }

    pub(crate) fn describe_exclusions(&self) -> Option<String> {
        let exclusions: Vec<_> = self.judgement.exclusions.iter().map(String::as_str).collect();
        (!exclusions.is_empty())
            .then(|| format!("Out of scope, and not encrypted: {}.", exclusions.join("; ")))
    }

    /// Names the first conversations across the border.
    pub(crate) fn describe_border(&self) -> Option<String> {
        let border = self.edges.iter().filter(|edge| edge.crosses_border());
        let names: BTreeSet<_> =
            border.map(|edge| format!("{} to {}", edge.client, edge.server)).collect();
        let names = join_truncated(names)?;
        Some(format!("Across the border, and not encrypted: {names}. `report` has the remedies."))
    }

    /// Lists the conversations across the border, with the [`Self::BORDER_COLUMNS`].
    pub(crate) fn border_rows(&self) -> impl Iterator<Item = Vec<String>> {
        let border = self.edges.iter().filter(|edge| edge.crosses_border());
        border.map(|edge| {
            let mut row = edge.cells();
            row.truncate(Self::BORDER_COLUMNS.len() - 1);
            row.push(edge.describe_remedy(&self.members));
            row
        })
    }

    /// Returns the share of the bytes that were encrypted, in one sentence.
    fn describe_bytes(&self) -> String {
        if self.judgement.reporting_members == 0 {
            return "No member has reported its traffic, so it is unknown what is encrypted."
                .to_owned();
        }
        let [encrypted, plaintext] =
            [Verdict::Encrypted, Verdict::Plaintext].map(|it| self.bytes(it));
        let total = encrypted.saturating_add(plaintext);
        let members = counted(self.judgement.reporting_members, "member", "members");
        // Rounds down, so that 100 % is exact.
        let share = match (i128::from(encrypted) * 1000).checked_div(total.into()) {
            Some(it) => {
                format!("{members} encrypted {}.{} % of {}", it / 10, it % 10, format_bytes(total))
            }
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
            [starts.clone().min()?, starts.max()?, self.periods.iter().map(|it| it.1).max()?]
                .map(format_time),
        )
    }

    pub(crate) fn describe_period(&self) -> String {
        if let (Some(since), Some(until)) = (&self.judgement.since_time, &self.judgement.until_time)
            && self.judgement.answer == Answer::Yes
        {
            let members = counted(self.judgement.reporting_members, "member", "members");
            return format!("{members} reported from {} to {}.", since.0, until.0);
        }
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
            "membersEncrypted": self.judgement,
            "verdict": self.describe_bytes(),
            "passed": self.has_passed(),
            "period": self.period().map(|[first, last, end]| json!({ "earliestTime": first, "sinceTime": last, "untilTime": end })),
            "reportingMembers": self.judgement.reporting_members,
            "missing": self.missing,
            "bytes": Value::from_iter(bytes),
        })
    }

    /// Returns the summary, with the edges under `key`.
    pub(crate) fn to_json(&self, key: &str) -> Value {
        let mut object = self.summary();
        object[key] = json!(self.edges);
        let border = self.edges.iter().filter(|edge| edge.crosses_border());
        object["border"] = border
            .map(|edge| {
                let mut item = json!(edge);
                item["remedy"] = json!(edge.describe_remedy(&self.members));
                item
            })
            .collect::<Value>();
        object
    }
}
