//! Encodes metrics in the format that the scraper requests: OpenMetrics 1.0 or the classic
//! Prometheus text format 0.0.4.

use std::fmt;

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

/// A text exposition format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsFormat {
    /// Version 1.0.0 of `application/openmetrics-text`.
    OpenMetrics,
    /// Version 0.0.4 of `text/plain`, which every scraper supports.
    Classic,
}

impl MetricsFormat {
    /// Selects the format from a request's `Accept` headers. The classic format is the default
    /// unless OpenMetrics is explicitly accepted.
    pub fn negotiate<'a>(headers: impl IntoIterator<Item = &'a str>) -> Self {
        let mut open_metrics = 0.0;
        let mut classic = 0.0;
        for range in headers.into_iter().flat_map(|header| header.split(',')) {
            let mut parts = range.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or_default().to_ascii_lowercase();
            let mut version = None;
            let mut quality = 1.0;
            for (name, value) in parts.filter_map(|part| part.split_once('=')) {
                match name.trim().to_ascii_lowercase().as_str() {
                    "version" => version = Some(value.trim().trim_matches('"')),
                    "q" => quality = value.trim().parse().unwrap_or(0.0),
                    _ => {}
                }
            }
            let preferred = match (media_type.as_str(), version) {
                ("application/openmetrics-text", None | Some("1.0.0")) => &mut open_metrics,
                ("text/plain", None | Some("0.0.4")) | ("text/*" | "*/*", _) => &mut classic,
                _ => continue,
            };
            *preferred = f32::max(*preferred, quality);
        }
        if open_metrics > 0.0 && open_metrics >= classic {
            Self::OpenMetrics
        } else {
            Self::Classic
        }
    }

    /// Returns the `Content-Type` of this format.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Encodes the metrics of `registry` in this format. Fails if any metric cannot be encoded.
    pub fn encode(self, registry: &Registry) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, registry)?;
        Ok(match self {
            Self::OpenMetrics => text,
            Self::Classic => convert_to_prometheus_text(&text),
        })
    }
}

/// Converts OpenMetrics text to the classic Prometheus text format.
///
/// Only metadata lines change. Counter names gain a `_total` suffix, `info` metrics become gauges,
/// and `# EOF` is dropped.
fn convert_to_prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = "";
    for line in open_metrics.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|typed| typed.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            text.push_str(&format!("# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n"));
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::info::Info;

    use super::*;

    #[test]
    fn negotiates_format_from_accept_headers() {
        for (accept, expected) in [
            (
                // The header sent by Prometheus 2.42.
                "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,\
                 text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                MetricsFormat::OpenMetrics,
            ),
            ("application/openmetrics-text", MetricsFormat::OpenMetrics),
            (
                "text/plain;version=0.0.4;q=0.3, application/openmetrics-text; version=\"1.0.0\"; q=0.5",
                MetricsFormat::OpenMetrics,
            ),
            (
                "application/openmetrics-text;version=1.0.0;q=0.2,text/plain;version=0.0.4;q=0.5",
                MetricsFormat::Classic,
            ),
            ("application/openmetrics-text;q=0", MetricsFormat::Classic),
            ("application/openmetrics-text;version=7.0.0", MetricsFormat::Classic),
            ("text/plain;version=0.0.4", MetricsFormat::Classic),
            ("*/*", MetricsFormat::Classic),
            (";=,", MetricsFormat::Classic),
        ] {
            assert_eq!(MetricsFormat::negotiate([accept]), expected, "{accept}");
        }
        assert_eq!(MetricsFormat::negotiate([]), MetricsFormat::Classic);
        let separate_headers = ["text/plain;q=0.5", "application/openmetrics-text"];
        assert_eq!(MetricsFormat::negotiate(separate_headers), MetricsFormat::OpenMetrics);
    }

    #[test]
    fn classic_format_adds_counter_and_info_suffixes() {
        let mut registry = Registry::default();
        registry.register("turns", "How often it turned", Counter::<u64>::default());
        registry.register("build", "What runs", Info::new([("version", "1")]));
        let text = MetricsFormat::Classic.encode(&registry).expect("written");
        assert_eq!(
            text,
            "# HELP turns_total How often it turned.\n# TYPE turns_total counter\nturns_total 0\n\
             # HELP build_info What runs.\n# TYPE build_info gauge\nbuild_info{version=\"1\"} 1\n"
        );
        let text = MetricsFormat::OpenMetrics.encode(&registry).expect("written");
        assert!(text.contains("# TYPE turns counter\n"), "{text}");
        assert!(text.ends_with("# EOF\n"), "{text}");
    }
}
