//! Lab errors and their exit codes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::name::InvalidLabName;

/// An error from a lab command.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The host does not meet a requirement of the lab.
    #[error("{0}")]
    Environment(String),
    /// The command line or an input file is invalid.
    #[error("{0}")]
    Usage(String),
    /// A value in a resource is invalid.
    #[error(transparent)]
    Value(#[from] operator_core::resources::flow::FlowParseError),
    /// The lab's name is malformed.
    #[error(transparent)]
    Name(#[from] InvalidLabName),
    /// A lab with this name already exists.
    #[error(
        "lab `{name}` is already up (or a crash left parts of it behind): remove it with `kubectl getvpn lab down --name {name}`"
    )]
    AlreadyUp { name: String },
    /// No lab of this name exists.
    #[error("no lab `{name}` is up: start the lab with `kubectl getvpn lab up -f FILE`")]
    NotUp { name: String },
    /// No such node in the lab.
    #[error("lab `{lab}` has no node `{node}`; available nodes: {known}")]
    UnknownNode {
        lab: String,
        node: String,
        /// The names of the lab's nodes.
        known: String,
    },
    /// A command run by the lab failed.
    #[cfg(target_os = "linux")]
    #[error(transparent)]
    Process(#[from] processes::Error),
    /// A file could not be read or written.
    #[error("cannot {action} {path}: {source}", path = path.display())]
    File {
        /// The failed operation: read, write, create or remove.
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System { action: String, source: std::io::Error },
    /// A lab process exited unexpectedly.
    #[error("{node} exited while {waiting_for}; last lines of {log}:\n{tail}", log = log.display())]
    ProcessExited {
        node: String,
        waiting_for: String,
        log: PathBuf,
        /// The last lines of the exited process's log.
        tail: String,
    },
    /// A step of the demo failed.
    #[error("{0}")]
    Demo(String),
    /// The command was interrupted by a signal.
    #[error("interrupted")]
    Interrupted,
    /// The lab did not reach an expected state before the timeout.
    #[error("timed out after {} s waiting for {waiting_for}: {last}", after.as_secs())]
    Deadline {
        waiting_for: String,
        after: Duration,
        /// A description of the last observed state, which shows why the wait timed out.
        last: String,
    },
    /// A key server's admin API rejected a request or did not respond.
    #[error("key server {node}: {message}")]
    Admin { node: String, message: String },
    /// A request to a member's control socket failed.
    #[error("member {node}: {message}")]
    Control { node: String, message: String },
    /// Certificates or keys could not be generated.
    #[error("cannot create {what}: {message}")]
    Provision { what: String, message: String },
    #[error(transparent)]
    Ca(#[from] sites::ca::CaError),
    /// Standard output could not be written to.
    #[error("cannot write to standard output: {0}")]
    Output(#[source] std::io::Error),
}

impl LabError {
    /// Returns the process exit code: 2 for usage and environment errors, otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Environment(_)
            | Self::Usage(_)
            | Self::Value(_)
            | Self::Name(_)
            | Self::AlreadyUp { .. }
            | Self::NotUp { .. }
            | Self::UnknownNode { .. } => 2,
            _ => 1,
        }
    }

    /// Returns a `map_err` adapter that adds the operation and path to a file error.
    pub fn wrap_file_error(
        action: &'static str,
        path: impl AsRef<Path>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.as_ref().to_path_buf();
        move |source| Self::File { action, path, source }
    }

    /// Returns a `map_err` adapter that adds the operation to a system call error.
    pub fn wrap_syscall_error<E: Into<std::io::Error>>(
        action: impl Into<String>,
    ) -> impl FnOnce(E) -> Self {
        let action = action.into();
        move |source| Self::System { action, source: source.into() }
    }
}
