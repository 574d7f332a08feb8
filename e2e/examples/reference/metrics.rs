//! Generates the metrics reference page from registries in which every metric has a value.

use std::fmt::Write as _;

use anyhow::Result;
use e2e_exposition::{self as exposition, Metric};

pub(crate) fn page() -> Result<String> {
    let mut text = String::from(
        "<!-- Generated from what the programs publish by `cargo xtask generate`. Do not edit. \
         -->\n\n\
         # Metrics\n\n\
         Every component serves `/metrics`, `/livez` and `/readyz`. Clients that request \
         OpenMetrics, as Prometheus does, receive that format. Other clients receive the classic \
         Prometheus text format. Values are in base units. Label values come from bounded sets. \
         `group` is the group name on a key server and the group ID on a member. `peer` is the \
         name of another key server. Prometheus adds `namespace`, `pod` and `job`; the chart's \
         PodMonitor adds `key_servers`, the group that owns the key servers.\n",
    );
    for (title, metrics) in [
        ("Key server", exposition::key_server()?),
        ("Group member", exposition::member()?),
        ("Operator", exposition::operator()?),
    ] {
        let _ =
            write!(text, "\n## {title}\n\n| Name | Kind | Labels | Meaning |\n|---|---|---|---|\n");
        for (name, metric) in &metrics {
            write_row(&mut text, name, metric);
        }
    }
    Ok(text)
}

fn write_row(text: &mut String, name: &str, metric: &Metric) {
    let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
    let _ =
        writeln!(text, "| `{name}` | {} | {} | {} |", metric.kind, labels.join(", "), metric.help);
}
