//! Structured logs on standard error, as text for people or JSON for collectors; and traces for who wants them.

use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::util::SubscriberInitExt;

use crate::traces;

/// Log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// One readable line per event.
    #[default]
    Text,
    /// One JSON object per event.
    Json,
}

/// Command-line options about logs and traces; flatten this into a program's own arguments.
#[derive(Args, Clone, Debug)]
pub struct LogArguments {
    /// Which events to log: a level (error, warn, info, debug, trace) or a filter such as
    /// `info,keyserver=debug`
    #[arg(long, env = "GETVPN_LOG", default_value = "info", global = true)]
    pub log: String,
    /// Log format
    #[arg(long, env = "GETVPN_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, global = true)]
    pub log_format: LogFormat,
    /// Collector that traces are sent to by OTLP over HTTP, such as `http://collector.example:4318`; without one there
    /// are none
    #[arg(
        long,
        env = "OTEL_EXPORTER_OTLP_ENDPOINT",
        global = true,
        value_name = "URL"
    )]
    pub traces_endpoint: Option<String>,
}

impl LogArguments {
    /// The collector of traces. An empty name, as an environment may have it, is none.
    pub fn collector(&self) -> Option<&str> {
        self.traces_endpoint
            .as_deref()
            .filter(|endpoint| !endpoint.is_empty())
    }
}

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LogError(String);

/// Installs the process-wide log writer, and what makes traces of `program` if there is a collector. Call once, first thing
/// in `main`.
/// Fails when the filter cannot be parsed, or a log writer is installed already.
pub fn init(program: &'static str, arguments: &LogArguments) -> Result<(), LogError> {
    let filter = EnvFilter::try_new(&arguments.log).map_err(|error| {
        LogError(format!(
            "--log: `{}` is no level or filter: {error}; use for example `info` or `info,keyserver=debug`",
            arguments.log
        ))
    })?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    let installed = match arguments.log_format {
        LogFormat::Text => builder.with_ansi(false).finish().try_init(),
        LogFormat::Json => builder.json().flatten_event(true).finish().try_init(),
    };
    installed.map_err(|error| LogError(format!("logging is set up already: {error}")))?;
    // Nothing stays undone for want of traces, least of all a member's firewall rules.
    if let Err(error) = traces::begin(program, arguments.collector()) {
        tracing::warn!(error, "cannot send traces");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_filter_is_named_with_a_remedy() {
        let arguments = LogArguments {
            log: "keyserver=loud".to_owned(),
            log_format: LogFormat::Text,
            traces_endpoint: None,
        };
        let error = init("keyserver", &arguments).expect_err("`loud` is no level");
        assert!(error.to_string().contains("`keyserver=loud`"));
        assert!(error.to_string().contains("use for example"));
    }
}
