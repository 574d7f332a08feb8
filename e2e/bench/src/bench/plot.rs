//! Renders benchmark results as an SVG with one panel per metric and one bar per data path.

use std::fmt::Write as _;

use super::machine::Machine;
use super::measure::BenchMetric;
use super::rounds::{MetricSummary, Rounds};
use super::tunnel::DataPath;

/// The number of panels per row.
const COLUMNS: usize = 2;
/// Widths of a panel, of the labels left of its bars, and of the values right of its bars.
const PANEL_WIDTH: f64 = 520.0;
const LABEL_WIDTH: f64 = 118.0;
const VALUE_WIDTH: f64 = 78.0;
/// Height of a panel's title, and of a bar with the gap below it.
const TITLE_HEIGHT: f64 = 34.0;
const BAR_HEIGHT: f64 = 22.0;
/// The spacing around and between panels.
const GAP: f64 = 26.0;
/// The height of the plot's header, which holds the title and legend.
const HEADER_HEIGHT: f64 = 92.0;

const GETVPN_COLOUR: &str = "#1f6fb2";
const THIRD_PARTY_COLOUR: &str = "#c58a35";
const NO_TUNNEL_COLOUR: &str = "#9aa3ab";
const TEXT_COLOUR: &str = "#1c2126";
const MUTED_TEXT_COLOUR: &str = "#5c666f";

pub fn render_svg(machine: &Machine, rounds: &Rounds) -> String {
    let paths = rounds.paths();
    let panels: Vec<BenchMetric> = BenchMetric::all()
        .filter(|metric| paths.iter().any(|path| rounds.summary(*path, *metric).is_some()))
        .collect();
    let panel = TITLE_HEIGHT + BAR_HEIGHT * paths.len() as f64;
    let lines = panels.len().div_ceil(COLUMNS) as f64;
    let columns = COLUMNS as f64;
    let width = GAP + columns * (PANEL_WIDTH + GAP);
    let height = HEADER_HEIGHT + lines * (panel + GAP);
    let mut text = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
         height=\"{height}\" font-family=\"system-ui, 'DejaVu Sans', sans-serif\" font-size=\"13\" fill=\"{TEXT_COLOUR}\">\n\
         <title>getvpn and other data paths on one machine</title>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n"
    );
    draw_header(&mut text, machine, rounds);
    for (number, metric) in panels.into_iter().enumerate() {
        let x = GAP + (number % COLUMNS) as f64 * (PANEL_WIDTH + GAP);
        let y = HEADER_HEIGHT + (number / COLUMNS) as f64 * (panel + GAP);
        let _ = writeln!(text, "<g transform=\"translate({x} {y})\">");
        draw_panel(&mut text, metric, &paths, rounds);
        text.push_str("</g>\n");
    }
    text.push_str("</svg>\n");
    text
}

/// Draws the title, machine description and legend.
fn draw_header(text: &mut String, machine: &Machine, rounds: &Rounds) {
    let day = machine.date.split('T').next().unwrap_or_default();
    let number = rounds.all.iter().map(|round| round.number).max();
    let _ = writeln!(
        text,
        "<text x=\"{GAP}\" y=\"32\" font-size=\"18\" font-weight=\"600\">Data paths between two namespaces of one machine</text>\n\
         <text x=\"{GAP}\" y=\"52\" fill=\"{MUTED_TEXT_COLOUR}\">{}</text>",
        escape_xml(&format!(
            "{}, {} processors, {}; getvpn {}; {day}; rounds: {}",
            machine.cpu_model,
            machine.cpu_count,
            machine.kernel,
            machine.commit,
            number.unwrap_or(0)
        ))
    );
    let mut x = GAP;
    for (colour, name) in [
        (GETVPN_COLOUR, "getvpn"),
        (THIRD_PARTY_COLOUR, "other VPNs"),
        (NO_TUNNEL_COLOUR, "no tunnel"),
    ] {
        let _ = writeln!(
            text,
            "<rect x=\"{x}\" y=\"65\" width=\"12\" height=\"12\" fill=\"{colour}\"/><text x=\"{}\" y=\"76\">{name}</text>",
            x + 18.0
        );
        x += 110.0;
    }
    let _ = writeln!(
        text,
        "<path d=\"M{x} 71h24m-24 -4v8m24 -8v8\" stroke=\"{TEXT_COLOUR}\" fill=\"none\"/>\
         <text x=\"{}\" y=\"76\">bar: median of the rounds; line: least to most</text>",
        x + 32.0
    );
}

/// Draws the panel for one metric with its top left corner at the origin.
fn draw_panel(text: &mut String, metric: BenchMetric, paths: &[DataPath], rounds: &Rounds) {
    let better = if metric.higher_is_better() { "more is better" } else { "less is better" };
    let _ = writeln!(
        text,
        "<text x=\"0\" y=\"16\" font-weight=\"600\">{}, {}<tspan dx=\"6\" font-weight=\"400\" fill=\"{MUTED_TEXT_COLOUR}\">({better})</tspan></text>",
        escape_xml(metric.title()),
        escape_xml(metric.unit())
    );
    let spreads: Vec<(DataPath, Option<MetricSummary>)> =
        paths.iter().map(|path| (*path, rounds.summary(*path, metric))).collect();
    let max = spreads.iter().filter_map(|(_, spread)| spread.map(|it| it.max)).fold(0.0, f64::max);
    let scale = if max > 0.0 { (PANEL_WIDTH - LABEL_WIDTH - VALUE_WIDTH) / max } else { 0.0 };
    for (number, (path, spread)) in spreads.iter().enumerate() {
        let y = TITLE_HEIGHT - 8.0 + BAR_HEIGHT * number as f64;
        let _ = writeln!(
            text,
            "<text x=\"{}\" y=\"{}\" text-anchor=\"end\">{}</text>",
            LABEL_WIDTH - 8.0,
            y + 12.0,
            escape_xml(path.name())
        );
        draw_bar(text, metric, *path, *spread, y, scale);
    }
}

fn draw_bar(
    text: &mut String,
    metric: BenchMetric,
    path: DataPath,
    spread: Option<MetricSummary>,
    y: f64,
    scale: f64,
) {
    let Some(spread) = spread else {
        let _ = writeln!(
            text,
            "<text x=\"{LABEL_WIDTH}\" y=\"{}\" fill=\"{MUTED_TEXT_COLOUR}\">none</text>",
            y + 12.0
        );
        return;
    };
    let x_for = |value: f64| LABEL_WIDTH + value * scale;
    let colour = match path {
        DataPath::Veth => NO_TUNNEL_COLOUR,
        DataPath::Getvpn | DataPath::GetvpnRaw | DataPath::GetvpnTwoQueues => GETVPN_COLOUR,
        _ => THIRD_PARTY_COLOUR,
    };
    let _ = writeln!(
        text,
        "<rect x=\"{LABEL_WIDTH}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"16\" fill=\"{colour}\"/>",
        spread.median * scale
    );
    if spread.max > spread.min {
        let _ = writeln!(
            text,
            "<path d=\"M{:.1} {:.1}H{:.1}m0 -4v8M{:.1} {:.1}v8\" stroke=\"{TEXT_COLOUR}\" fill=\"none\"/>",
            x_for(spread.min),
            y + 8.0,
            x_for(spread.max),
            x_for(spread.min),
            y + 4.0
        );
    }
    let _ = writeln!(
        text,
        "<text x=\"{:.1}\" y=\"{}\">{}</text>",
        x_for(spread.max) + 7.0,
        y + 12.0,
        escape_xml(&metric.format_value(spread.median))
    );
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::super::statistics::tests::rounds;
    use super::*;

    fn machine() -> Machine {
        Machine {
            date: "2026-01-02T03:04:05Z".to_owned(),
            commit: "0123456789ab".to_owned(),
            cpu_model: "A <Processor> & more".to_owned(),
            cpu_count: 2,
            kernel: "Linux 6.1".to_owned(),
            iperf3: "iperf 3.12".to_owned(),
            rustc: "rustc 1.95.0".to_owned(),
        }
    }

    /// Returns the tags that are never closed, outermost first. Panics on a mismatched closing tag.
    fn unclosed_tags(text: &str) -> Vec<String> {
        let mut open: Vec<String> = Vec::new();
        for part in text.split('<').skip(1) {
            let (tag, content) = part.split_once('>').expect("tag has a closing bracket");
            assert_eq!(tag.matches('"').count() % 2, 0, "{tag}");
            assert!(!content.contains('>'), "{content}");
            if let Some(name) = tag.strip_prefix('/') {
                assert_eq!(open.pop().as_deref(), Some(name));
            } else if !tag.ends_with('/') {
                let name = tag.split_whitespace().next().unwrap_or_default();
                open.push(name.to_owned());
            }
        }
        open
    }

    #[test]
    fn the_plot_is_well_formed_and_shows_every_data_path() {
        let rounds = rounds(&[(8.0, 100.0), (6.0, 90.0)], &[(4.0, 200.0)]);
        let text = render_svg(&machine(), &rounds);
        assert_eq!(unclosed_tags(&text), Vec::<String>::new());
        assert!(text.contains("A &lt;Processor&gt; &amp; more"));
        // Expect four bars (two metrics for two data paths), three legend squares and the
        // background.
        assert_eq!(text.matches("<rect").count(), 4 + 3 + 1);
        for name in ["getvpn", "wireguard-go"] {
            assert!(text.matches(&format!(">{name}</text>")).count() >= 2);
        }
    }

    #[test]
    fn zero_or_missing_values_render_without_nan() {
        let text = render_svg(&machine(), &rounds(&[(0.0, 0.0)], &[(0.0, 0.0)]));
        assert!(!text.contains("NaN") && !text.contains("inf"), "{text}");
        assert_eq!(
            unclosed_tags(&render_svg(&machine(), &Rounds::default())),
            Vec::<String>::new()
        );
    }
}
