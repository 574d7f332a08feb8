//! Renders the results as Markdown tables, which are readable in a terminal and can be pasted into
//! the docs.

use std::fmt::Write as _;

use super::install::ThirdPartyVpn;
use super::rounds::Rounds;
use super::tunnel::{DataPath, PodPath};

/// The placeholder for a table cell without a value.
const EMPTY_CELL: &str = "–";

/// A requested third-party VPN that could not be measured, with the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedPath {
    pub path: DataPath,
    pub reason: String,
}

/// Renders the medians with their ranges, the ratios to the peers, and a list of skipped or
/// failed measurements.
pub fn render(rounds: &Rounds, missing: &[SkippedPath]) -> String {
    let mut text = render_medians(rounds);
    let baselines = [
        DataPath::Pods(PodPath::Proxies),
        DataPath::Pods(PodPath::SmallProxies),
        DataPath::Pods(PodPath::Plain),
        DataPath::TcpProxies,
        DataPath::HttpProxies,
        DataPath::ThirdParty(ThirdPartyVpn::WireguardGo),
    ];
    for ratios in baselines.into_iter().filter_map(|baseline| render_ratios(rounds, baseline)) {
        text.push('\n');
        text.push_str(&ratios);
    }
    let failures = render_failures(rounds, missing);
    if !failures.is_empty() {
        text.push('\n');
        text.push_str(&failures);
    }
    let (peak, noisy, total) = rounds.background_load_stats();
    let _ = writeln!(
        text,
        "\nUnrelated processes used at most {:.0} % of the CPUs during a sample, and more than 10 % in {noisy} of {total} samples.",
        peak * 100.0
    );
    if noisy > 0 {
        text.push_str("Warning: the machine was busy, so the results are less reliable.\n");
    }
    text
}

fn render_medians(rounds: &Rounds) -> String {
    let paths = rounds.paths();
    let mut header = vec!["figure".to_owned(), "unit".to_owned()];
    header.extend(paths.iter().map(|path| path.name().to_owned()));
    let mut rows = vec![header];
    for metric in rounds.metrics() {
        let mut row = vec![metric.title().to_owned(), metric.unit().to_owned()];
        row.extend(paths.iter().map(|path| {
            let Some(spread) = rounds.summary(*path, metric) else {
                return EMPTY_CELL.to_owned();
            };
            let median = metric.format_value(spread.median);
            if spread.rounds < 2 {
                return median;
            }
            let min = metric.format_value(spread.min);
            let max = metric.format_value(spread.max);
            format!("{median} ({min} to {max})")
        }));
        rows.push(row);
    }
    markdown_table(&rows)
}

/// Renders the ratios of the getvpn data paths to `baseline`. Returns `None` if either side was
/// not measured.
fn render_ratios(rounds: &Rounds, baseline: DataPath) -> Option<String> {
    let paths = rounds.paths();
    let getvpn_paths: Vec<DataPath> = [
        DataPath::Getvpn,
        DataPath::GetvpnRaw,
        DataPath::Pods(PodPath::NodeAgent),
        DataPath::Pods(PodPath::GroupKey),
        DataPath::Pods(PodPath::Announced),
        DataPath::Pods(PodPath::Sidecar),
    ]
    .into_iter()
    .filter(|path| paths.contains(path))
    .collect();
    if !paths.contains(&baseline) || getvpn_paths.is_empty() {
        return None;
    }
    let mut header = vec![format!("against {baseline}"), "better is".to_owned()];
    for path in &getvpn_paths {
        header.push(format!("{path}: medians"));
        header.push("worst round".to_owned());
    }
    let mut rows = vec![header];
    for metric in rounds.metrics() {
        let better = if metric.higher_is_better() { "more" } else { "less" };
        let mut row = vec![metric.title().to_owned(), better.to_owned()];
        for path in &getvpn_paths {
            let ratio = rounds.ratio(*path, baseline, metric);
            let format_ratio = |value: Option<f64>| {
                value.map_or_else(|| EMPTY_CELL.to_owned(), |value| format!("{value:.2}"))
            };
            row.push(format_ratio(ratio.map(|it| it.medians)));
            row.push(format_ratio(ratio.map(|it| it.worst)));
        }
        rows.push(row);
    }
    Some(markdown_table(&rows))
}

fn render_failures(rounds: &Rounds, missing: &[SkippedPath]) -> String {
    let mut text = String::new();
    for SkippedPath { path, reason } in missing {
        let _ = writeln!(text, "* not measured: {path}: {}", truncate_to_line(reason));
    }
    for round in &rounds.all {
        if let Some(reason) = &round.failure {
            let path = round.path;
            let number = round.number;
            let reason = truncate_to_line(reason);
            let _ = writeln!(text, "* incomplete: {path} in round {number}: {reason}");
        }
    }
    text
}

/// Collapses `text` to a single line of at most 300 characters.
fn truncate_to_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").chars().take(300).collect()
}

/// Formats `rows` as an aligned Markdown table. The first row is the header.
fn markdown_table(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..columns)
        .map(|column| {
            let cells = rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        })
        .collect();
    let mut text = String::new();
    for (number, row) in rows.iter().enumerate() {
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(text, "| {cell:<width$} ");
        }
        text.push_str("|\n");
        if number == 0 {
            for width in &widths {
                let _ = write!(text, "|{}", "-".repeat(width + 2));
            }
            text.push_str("|\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::statistics::tests::rounds;
    use super::*;

    #[test]
    fn lists_skipped_and_failed_measurements() {
        let mut rounds = rounds(&[(8.0, 100.0), (6.0, 90.0)], &[]);
        rounds.all[1].failure = Some("it carries\nno packets".to_owned());
        let missing = [SkippedPath {
            path: DataPath::ThirdParty(ThirdPartyVpn::Nebula),
            reason: "no such package".to_owned(),
        }];
        let text = render(&rounds, &missing);
        assert!(text.contains("not measured: nebula: no such package"));
        assert!(text.contains("incomplete: getvpn in round 2: it carries no packets"));
        assert!(!text.contains("against wireguard-go"));
    }

    #[test]
    fn medians_spreads_and_ratios_are_shown() {
        let text =
            render(&rounds(&[(8.0, 100.0), (6.0, 90.0)], &[(4.0, 200.0), (2.0, 180.0)]), &[]);
        assert!(text.contains("7.00 (6.00 to 8.00)"), "{text}");
        let line = text.lines().find(|line| line.contains("| more"));
        assert!(line.is_some_and(|line| line.contains("2.33") && line.contains("2.00")), "{text}");
    }
}
