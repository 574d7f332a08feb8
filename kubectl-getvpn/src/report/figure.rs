//! Lays out the report's graphs, so that their text stays readable on a page.

use std::collections::BTreeSet;

use askama::Template;
use crds::v1alpha1::PeerKind;
use dagre::graph::{Graph, GraphOptions};
use dagre::layout::types::{EdgeLabel, LabelPos, LayoutOptions, NodeLabel, Point, RankDir};
use operator_core::objects::list_utils::sorted_unique;
use operator_core::traffic::edges::is_preset_label;

use super::graph::{Class, Link, build_links, identify_parties};
use super::traffic::{Party, Traffic, format_bytes};

const MAX_LINKS: usize = 24;
/// The largest width and height in pixels. A page shrinks such a figure to about 60 %.
const MAX_SIZE: f64 = 1200.0;
const MAX_LABEL_CHARS: usize = 26;
/// The template's font is monospaced.
const CHAR_WIDTH: f64 = 7.3;
const MARGIN: f64 = 8.0;

#[derive(Template)]
#[template(path = "graph.svg")]
pub(super) struct Figure {
    pub(super) caption: String,
    width: f64,
    height: f64,
    /// Each with whether it is a member.
    nodes: Vec<(Label, bool)>,
    lines: Vec<Line>,
}

/// Two lines of text around a centre.
struct Label {
    text: [String; 2],
    width: f64,
    x: f64,
    y: f64,
}

impl Label {
    fn new(text: [String; 2], padding: f64) -> Self {
        // Names often differ only at one end, so cut the middle.
        let text = text.map(|it| match it.chars().collect::<Vec<_>>() {
            all if all.len() > MAX_LABEL_CHARS => all[..MAX_LABEL_CHARS / 2]
                .iter()
                .chain(&['…'])
                .chain(&all[all.len() + 1 - MAX_LABEL_CHARS / 2..])
                .collect(),
            _ => it,
        });
        let chars = text.iter().map(|it| it.chars().count()).max().unwrap_or(0);
        Self { text, width: (chars as f64 * CHAR_WIDTH + padding).round(), x: 0.0, y: 0.0 }
    }

    fn at(self, x: Option<f64>, y: Option<f64>) -> Option<Self> {
        Some(Self { x: x?.round(), y: y?.round(), ..self })
    }
}

struct Line {
    class: Class,
    label: Label,
    path: String,
    /// The transform of the arrowhead.
    arrow: String,
}

impl Line {
    fn new(class: Class, label: Label, points: &[Point]) -> Option<Self> {
        let (first, [before, last]) = (points.first()?, points.last_chunk()?);
        let curves = points[1..].windows(2).map(|it| {
            format!(
                "Q{:.0} {:.0} {:.0} {:.0}",
                it[0].x,
                it[0].y,
                it[0].x.midpoint(it[1].x),
                it[0].y.midpoint(it[1].y)
            )
        });
        let end = format!("{:.0} {:.0}", last.x, last.y);
        let angle = (last.y - before.y).atan2(last.x - before.x).to_degrees();
        let path = format!("M{:.0} {:.0}{}L{end}", first.x, first.y, curves.collect::<String>());
        Some(Self { class, label, path, arrow: format!("translate({end}) rotate({angle:.0})") })
    }
}

/// Returns one graph of all workloads if it fits. Otherwise, returns a graph of the namespaces, and
/// one for each namespace.
pub(super) fn draw_all(traffic: &Traffic) -> (Option<Figure>, Vec<Figure>) {
    let edges =
        traffic.edges.iter().filter(|it| !it.exceptions.iter().any(|it| is_preset_label(it)));
    let links = build_links(edges.clone(), Party::clone);
    let whole = draw("Workloads", &links, &traffic.members);
    let namespaces =
        sorted_unique(traffic.members.iter().map(|it| &it.namespace).filter(|it| !it.is_empty()));
    if namespaces.len() < 2 || whole.as_ref().map_or(0, |it| it.lines.len()) == links.len() {
        return (whole, Vec::new());
    }
    let group = |party: &Party| match party.kind {
        PeerKind::Address => Party { name: "addresses".to_owned(), ..party.clone() },
        _ if party.namespace.is_empty() => party.clone(),
        _ => Party {
            kind: PeerKind::Workload,
            namespace: party.namespace.clone(),
            name: "*".to_owned(),
        },
    };
    let mut between = build_links(edges, group);
    between.retain(|it| it.ends[0] != it.ends[1] || it.class != Class::Encrypted);
    let details = namespaces.into_iter().filter_map(|namespace| {
        let own = links.iter().filter(|link| link.ends.iter().any(|it| it.namespace == *namespace));
        draw(&format!("Namespace {namespace}"), &own.cloned().collect::<Vec<_>>(), &traffic.members)
    });
    let title = "Namespaces, whose workloads are at the end of the report";
    (
        draw(title, &between, &traffic.members.iter().map(group).collect()).or(whole),
        details.collect(),
    )
}

/// Draws as many of the first `links` as fit.
fn draw(title: &str, links: &[Link], members: &BTreeSet<Party>) -> Option<Figure> {
    let counts = std::iter::successors(Some(links.len().min(MAX_LINKS)), |it| Some(it * 3 / 4))
        .take_while(|it| *it > 0);
    let attempts = counts.flat_map(|count| [(count, RankDir::LR), (count, RankDir::TB)]);
    let figure = attempts
        .filter_map(|(count, direction)| lay_out(&links[..count], members, direction))
        .find(|it| it.width.max(it.height) <= MAX_SIZE)?;
    let caption = match (figure.lines.len(), links.len()) {
        (shown, all) if shown == all => format!("{title}."),
        (shown, all) => format!(
            "{title}: {shown} of {all} links, plaintext first and then by volume. The tables have all."
        ),
    };
    Some(Figure { caption, ..figure })
}

fn lay_out(links: &[Link], members: &BTreeSet<Party>, rankdir: RankDir) -> Option<Figure> {
    let node_label = |it: &Party| Label::new([it.prefix(), it.name.clone()], 28.0);
    let link_label =
        |it: &Link| Label::new([it.class.word().to_owned(), format_bytes(it.bytes)], 6.0);
    let ids = identify_parties(links);
    let mut graph =
        Graph::with_options(GraphOptions { multigraph: true, ..GraphOptions::default() });
    for (party, id) in &ids {
        graph.set_node(
            id,
            Some(NodeLabel {
                width: node_label(party).width,
                height: 44.0,
                ..NodeLabel::default()
            }),
        );
    }
    for link @ Link { ends: [from, to], class, .. } in links {
        let label = EdgeLabel {
            width: link_label(link).width,
            height: 30.0,
            labelpos: LabelPos::Center,
            ..EdgeLabel::default()
        };
        graph.set_edge(&ids[from], &ids[to], Some(label), Some(class.word()));
    }
    dagre::layout(
        &mut graph,
        Some(LayoutOptions {
            rankdir,
            nodesep: 20.0,
            edgesep: 12.0,
            ranksep: 64.0,
            marginx: MARGIN,
            marginy: MARGIN,
            ..LayoutOptions::default()
        }),
    );
    let mut nodes = Vec::new();
    let mut lines = Vec::new();
    let mut corners = Vec::new();
    for (party, id) in &ids {
        let placed = graph.node(id)?;
        nodes.push((node_label(party).at(placed.x, placed.y)?, members.contains(party)));
    }
    for link @ Link { ends: [from, to], class, .. } in links {
        let placed = graph.edge(&ids[from], &ids[to], Some(class.word()))?;
        corners.extend(placed.points.iter().map(|it| [it.x, it.y]));
        lines.push(Line::new(*class, link_label(link).at(placed.x, placed.y)?, &placed.points)?);
    }
    let labels = nodes.iter().map(|it| &it.0).chain(lines.iter().map(|it| &it.label));
    corners.extend(labels.map(|it| [it.x + it.width / 2.0, it.y + 22.0]));
    let [width, height] =
        [0, 1].map(|axis| corners.iter().map(|it| it[axis]).fold(0.0, f64::max).round() + MARGIN);
    Some(Figure { caption: String::new(), width, height, nodes, lines })
}
