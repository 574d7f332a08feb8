//! Sets up structured logging to stderr, as text or JSON, and optional trace export.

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

/// Command-line options for logging and tracing, to be flattened into a binary's arguments.
#[derive(Args, Clone, Debug)]
pub struct LogArguments {
    /// Log level (error, warn, info, debug, trace), or a filter such as `info,keyserver=debug`
    #[arg(long, env = "GETVPN_LOG", default_value = "info", global = true)]
    pub log: String,
    /// Log format
    #[arg(long, env = "GETVPN_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, global = true)]
    pub log_format: LogFormat,
    /// OTLP/HTTP collector to send traces to, such as `http://collector.example:4318`; tracing is
    /// off if unset
    #[arg(long, env = "OTEL_EXPORTER_OTLP_ENDPOINT", global = true, value_name = "URL")]
    pub traces_endpoint: Option<String>,
}

impl LogArguments {
    /// Returns the URL of the trace collector. An empty value, as from a blank environment
    /// variable, counts as unset.
    pub fn trace_collector_url(&self) -> Option<&str> {
        self.traces_endpoint.as_deref().filter(|endpoint| !endpoint.is_empty())
    }
}

/// An error from initializing logging.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LogError(String);

/// Installs the global log subscriber, and enables tracing for `binary_name` if a collector is
/// configured. Call this once, at the start of `main`.
///
/// Fails if the filter is invalid or a subscriber is already installed.
pub fn init(binary_name: &'static str, arguments: &LogArguments) -> Result<(), LogError> {
    // kube logs each failed request without its URL. The callers log the same errors with context.
    let directives = format!("kube_client::client::builder=off,{}", arguments.log);
    let filter = EnvFilter::try_new(directives).map_err(|error| {
        LogError(format!(
            "--log: `{}` is not a valid level or filter: {error}; use for example `info` or `info,keyserver=debug`",
            arguments.log
        ))
    })?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let installed = match arguments.log_format {
        LogFormat::Text => builder.with_ansi(false).finish().try_init(),
        LogFormat::Json => builder.json().flatten_event(true).finish().try_init(),
    };
    installed.map_err(|error| LogError(format!("logging is already initialized: {error}")))?;
    // Continue without tracing if its setup fails. A group member must still start and install its
    // firewall rules.
    if let Err(error) = traces::init(binary_name, arguments.trace_collector_url()) {
        tracing::warn!(error, "cannot send traces");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_filter_error_suggests_a_fix() {
        let arguments = LogArguments {
            log: "keyserver=loud".to_owned(),
            log_format: LogFormat::Text,
            traces_endpoint: None,
        };
        let error = init("keyserver", &arguments).expect_err("`loud` is not a log level");
        assert!(error.to_string().contains("`keyserver=loud`"));
        assert!(error.to_string().contains("use for example"));
    }
}
