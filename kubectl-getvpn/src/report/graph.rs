//! The graph of workloads, and its DOT and Mermaid forms.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use crds::feed::Verdict;
use operator_core::objects::list_utils::sorted_unique;

use super::traffic::{Conversation, Party, Traffic, format_bytes};

/// How a link is drawn, the most important first. No two differ only in colour.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Unexplained,
    Dropped,
    Exempt,
    Encrypted,
}

impl Class {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Unexplained => "PLAINTEXT",
            Self::Dropped => "dropped",
            Self::Exempt => "exempt",
            Self::Encrypted => "encrypted",
        }
    }

    pub(super) fn colour(self) -> &'static str {
        match self {
            Self::Unexplained => "#a4210f",
            Self::Dropped => "#4d5866",
            Self::Exempt => "#7d5700",
            Self::Encrypted => "#14653a",
        }
    }

    pub(super) fn dashes(self) -> &'static str {
        match self {
            Self::Unexplained | Self::Exempt => "7 4",
            Self::Dropped => "2 3",
            Self::Encrypted => "none",
        }
    }

    pub(super) fn line_width(self) -> f32 {
        if self == Self::Unexplained { 3.0 } else { 1.5 }
    }
}

/// The conversations of two parties that are drawn alike.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) ends: [Party; 2],
    pub(super) class: Class,
    pub(super) bytes: i64,
}

/// Returns the links between the parties that `group` maps to, the most important first.
pub(super) fn build_links<'a>(
    edges: impl IntoIterator<Item = &'a Conversation>,
    group: impl Fn(&Party) -> Party,
) -> Vec<Link> {
    let mut sums = BTreeMap::new();
    for edge in edges {
        let class = match edge.treatment.verdict() {
            Verdict::Plaintext if edge.treatment.is_unexplained() => Class::Unexplained,
            Verdict::Plaintext => Class::Exempt,
            Verdict::Dropped => Class::Dropped,
            Verdict::Encrypted => Class::Encrypted,
        };
        let sum = sums.entry(([&edge.client, &edge.server].map(&group), class)).or_default();
        *sum = edge.bytes.saturating_add(*sum);
    }
    let mut links: Vec<_> =
        sums.into_iter().map(|((ends, class), bytes)| Link { ends, class, bytes }).collect();
    links.sort_by_key(|it| (it.class, Reverse(it.bytes)));
    links
}

/// Gives each party an identifier, so that names appear only in labels.
pub(super) fn identify_parties(links: &[Link]) -> BTreeMap<&Party, String> {
    sorted_unique(links.iter().flat_map(|it| &it.ends))
        .into_iter()
        .zip((0..).map(|it| format!("n{it}")))
        .collect()
}

pub(crate) fn to_dot(traffic: &Traffic) -> String {
    let escape =
        |text: String| text.replace('\\', "\\\\").replace('&', "&amp;").replace('"', "&quot;");
    let links = build_links(&traffic.edges, Party::clone);
    let ids = identify_parties(&links);
    let mut text =
        format!("digraph edges {{\n  rankdir=LR; label=\"{}\";\n", traffic.judgement.headline());
    for (party, id) in &ids {
        let style = if traffic.members.contains(party) { "solid" } else { "dashed,rounded" };
        let _ = writeln!(
            text,
            "  {id} [shape=box, style=\"{style}\", label=\"{}\"];",
            escape(party.to_string())
        );
    }
    for Link { ends: [from, to], class, bytes } in &links {
        let style = if *class == Class::Encrypted { "solid" } else { "dashed" };
        let label = format!("{} {}", class.word(), format_bytes(*bytes));
        let colour = class.colour();
        let _ = writeln!(
            text,
            "  {} -> {} [label=\"{label}\", style={style}, color=\"{colour}\"];",
            ids[from], ids[to]
        );
    }
    text + "}\n"
}

pub(crate) fn to_mermaid(traffic: &Traffic) -> String {
    let escape = |it: char| {
        if it.is_alphanumeric() || " /-".contains(it) {
            it.to_string()
        } else {
            format!("#{};", u32::from(it))
        }
    };
    let links = build_links(&traffic.edges, Party::clone);
    let ids = identify_parties(&links);
    let mut text = format!("---\ntitle: \"{}\"\n---\nflowchart LR\n", traffic.judgement.headline());
    for (party, id) in &ids {
        let (open, close) = if traffic.members.contains(party) { ("[", "]") } else { ("([", "])") };
        let _ = writeln!(
            text,
            "  {id}{open}\"{}\"{close}",
            party.to_string().chars().map(escape).collect::<String>()
        );
    }
    for Link { ends: [from, to], class, bytes } in &links {
        let arrow = if *class == Class::Encrypted { "-->" } else { "-.->" };
        let _ = writeln!(
            text,
            "  {} {arrow}|\"{} {}\"| {}",
            ids[from],
            class.word(),
            format_bytes(*bytes),
            ids[to]
        );
    }
    text
}
