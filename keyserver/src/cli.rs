//! The command line of the key server.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use runtime::logging::LogArguments;

/// Cooperative key server of GET VPN groups (G-IKEv2, RFC 9838).
#[derive(Debug, Parser)]
#[command(name = "keyserver", version = runtime::version::version_with_commit(), about)]
pub struct Arguments {
    /// Configuration file (YAML)
    #[arg(long, env = "GETVPN_CONFIG", value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
    /// Logging options.
    #[command(flatten)]
    pub log: LogArguments,
    /// Subcommand to execute; defaults to `run`
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Subcommands of the key server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
pub enum Command {
    /// Run the key server (default)
    Run,
    /// Validate the configuration, the files that it references and the store, without changing
    /// anything
    Check,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn run_is_the_default() {
        let arguments = Arguments::parse_from(["keyserver", "--config", "ks.yaml"]);
        assert_eq!(arguments.command, None);
        assert_eq!(arguments.config, Some(PathBuf::from("ks.yaml")));
    }
}
