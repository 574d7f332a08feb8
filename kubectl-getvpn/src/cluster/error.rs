//! What can go wrong on a cluster, by cause, and the exit code of each.

use std::path::{Path, PathBuf};

use crds::admin::client::ClientError;

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The command line is wrong, or names what does not exist.
    #[error("{0}")]
    Usage(String),
    /// There is no way to the cluster.
    #[error(
        "no cluster: {0}; set KUBECONFIG, or name a file with --kubeconfig or a context with --context"
    )]
    NoCluster(String),
    /// The API server refused or did not answer.
    #[error("cannot {doing}: {}", words(.source))]
    Api {
        doing: String,
        source: Box<kube::Error>,
    },
    /// Nothing came back from the API server.
    #[error("{error}; the API server of this context is {server}")]
    NoAnswer {
        server: String,
        /// What was tried, and what happened.
        error: Box<Self>,
    },
    /// A Secret lacks what it should hold.
    #[error("Secret {name}: {message}")]
    Credentials { name: String, message: String },
    /// No key server did what was asked.
    #[error("key servers of {group}: {message}")]
    KeyServers {
        /// Namespace and name of the group.
        group: String,
        message: String,
    },
    /// A sidecar did not answer as expected.
    #[error("member {pod}: {message}")]
    Member {
        /// Namespace and name of the pod.
        pod: String,
        message: String,
    },
    /// A member outside of pods gets no certificate.
    #[error("certificate of {member}: {message}")]
    Certificate {
        /// Namespace and name of the GroupMember.
        member: String,
        message: String,
    },
    /// A file could not be read or written.
    #[error("cannot {action} {}: {source}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
}

/// What the API server says, or why it says nothing.
pub(crate) fn words(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => crds::answer::words(status),
        kube::Error::Service(error) => runtime::causes(error.as_ref()),
        other => runtime::causes(other),
    }
}

/// Whether the API server refuses for lack of a permission.
pub(crate) fn is_forbidden(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 403)
}

impl ClusterError {
    /// The process exit code: 1 error, 2 usage or environment.
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::NoCluster(_) => 2,
            _ => 1,
        }
    }

    /// Whether the caller lacks a right.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Api { source, .. } if is_forbidden(source))
    }

    /// Names the API server where the error is that it was not reached.
    pub fn from_server(self, server: &str) -> Self {
        match self {
            Self::Api { ref source, .. } if matches!(**source, kube::Error::Service(_)) => {
                Self::NoAnswer {
                    server: server.to_owned(),
                    error: Box::new(self),
                }
            }
            other => other,
        }
    }

    /// Wraps an answer of the API server with what was tried.
    pub(crate) fn api(doing: impl Into<String>) -> impl FnOnce(kube::Error) -> Self {
        let doing = doing.into();
        move |source| Self::Api {
            doing,
            source: Box::new(source),
        }
    }

    /// Wraps a file error with what was tried on which file.
    pub(crate) fn file(
        action: &'static str,
        path: impl AsRef<Path>,
    ) -> impl Fn(std::io::Error) -> Self {
        move |source| Self::File {
            action,
            path: path.as_ref().to_owned(),
            source,
        }
    }

    /// An answer of a key server with all its causes.
    pub(crate) fn key_servers(group: &str, error: &ClientError) -> Self {
        Self::KeyServers {
            group: group.to_owned(),
            message: runtime::causes(error),
        }
    }
}
