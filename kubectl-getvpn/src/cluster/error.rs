//! Errors of cluster commands and their exit codes.

use std::path::{Path, PathBuf};

use crds::admin::client::ClientError;

/// An error from a cluster command.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The command line is invalid or names an object that does not exist.
    #[error("{0}")]
    Usage(String),
    /// No usable cluster configuration was found.
    #[error(
        "no cluster configuration could be loaded: {0}; set KUBECONFIG, or use --kubeconfig or --context"
    )]
    NoCluster(String),
    /// A request to the API server failed.
    #[error("cannot {operation}: {}", describe_api_error(.source))]
    Api { operation: String, source: Box<kube::Error> },
    /// The API server could not be reached.
    #[error("{error}; the kubeconfig context uses the API server {server}")]
    Unreachable {
        server: String,
        /// The error of the failed request.
        error: Box<Self>,
    },
    #[error(
        "getvpn is not installed in the cluster at {0}; check --context, or run `kubectl getvpn install`"
    )]
    NotInstalled(String),
    /// The API server refused a request, and the command had no way around it.
    #[error(
        "{0}; ask the cluster's administrator. `kubectl auth can-i --list` shows what you may do"
    )]
    Forbidden(Box<Self>),
    /// An error in one of the clusters that a command names.
    #[error("{0}: {1}")]
    InCluster(String, Box<Self>),
    /// A Secret has missing or invalid credentials.
    #[error("Secret {name}: {message}")]
    Credentials { name: String, message: String },
    /// No key server completed the request.
    #[error("request to the key servers of {group} failed: {message}")]
    KeyServers {
        /// Namespace and name of the group.
        group: String,
        message: String,
    },
    #[error(
        "pod {namespace}/{pod} is not a member; see its label `getvpn.dev/inject`, and `kubectl getvpn diagnose -n {namespace}`"
    )]
    NotMember { namespace: String, pod: String },
    /// A sidecar did not respond as expected.
    #[error("member {pod}: {message}")]
    Member {
        /// Namespace and name of the pod.
        pod: String,
        message: String,
    },
    /// The certificate for a gateway or VM could not be issued.
    #[error("cannot obtain a certificate for {member}: {message}")]
    Certificate {
        /// Namespace and name of the GroupMember.
        member: String,
        message: String,
    },
    /// Prometheus did not answer a query.
    #[error("cannot query Prometheus at {url}: {message}")]
    Prometheus { url: String, message: String },
    /// A file could not be read or written.
    #[error("cannot {action} {}: {source}", path.display())]
    File { action: &'static str, path: PathBuf, source: std::io::Error },
}

/// Returns the API server's error message, or the cause chain of a transport error.
pub(crate) fn describe_api_error(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => crds::api_status::error_message(status),
        kube::Error::Service(error) => runtime::format_error_chain(error.as_ref()),
        other => runtime::format_error_chain(other),
    }
}

/// Returns whether the API server responded with 403 Forbidden.
pub(crate) fn is_forbidden(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) => status.code == 403,
        kube::Error::UpgradeConnection(kube::client::UpgradeConnectionError::ProtocolSwitch(
            status,
        )) => *status == 403,
        _ => false,
    }
}

pub(crate) fn is_not_found(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

impl ClusterError {
    /// Returns the process exit code: 2 for usage or environment errors, otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::NoCluster(_) => 2,
            Self::InCluster(_, error) => error.exit_code(),
            _ => 1,
        }
    }

    /// Returns whether the API server denied the request for lack of permission.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Api { source, .. } if is_forbidden(source))
    }

    /// Turns the API server's refusal of a request that precedes all changes into one of the
    /// command. Other errors are returned unchanged.
    pub fn into_refusal(self) -> Self {
        if let Self::InCluster(name, error) = self {
            return Self::InCluster(name, Box::new(error.into_refusal()));
        }
        let Self::Api { source, .. } = &self else {
            return self;
        };
        match &**source {
            kube::Error::Api(status) if status.code == 403 => Self::Usage(format!(
                "{self}; ask the cluster's administrator.\nNothing was changed."
            )),
            kube::Error::Api(status) if status.code < 500 => {
                Self::Usage(format!("{self}\nNothing was changed."))
            }
            _ => self,
        }
    }

    /// Adds the API server's URL to a transport error. Other errors are returned unchanged.
    pub fn with_server_url(self, server: &str) -> Self {
        match self {
            Self::Api { ref source, .. } if matches!(**source, kube::Error::Service(_)) => {
                Self::Unreachable { server: server.to_owned(), error: Box::new(self) }
            }
            other => other,
        }
    }

    pub(crate) fn missing_namespace(name: &str) -> Self {
        Self::Usage(format!(
            "there is no namespace `{}`; `kubectl get namespaces` lists all namespaces",
            name.escape_debug()
        ))
    }

    /// Returns a closure that wraps a Kubernetes error with the failed operation.
    pub(crate) fn wrap_api_error(operation: impl Into<String>) -> impl FnOnce(kube::Error) -> Self {
        let operation = operation.into();
        move |source| Self::Api { operation, source: Box::new(source) }
    }

    /// Returns a closure that wraps an I/O error with the failed action and the path.
    pub(crate) fn wrap_io_error(
        action: &'static str,
        path: impl AsRef<Path>,
    ) -> impl Fn(std::io::Error) -> Self {
        move |source| Self::File { action, path: path.as_ref().to_owned(), source }
    }

    /// Wraps an error from the key server admin API, including its cause chain.
    pub(crate) fn from_admin_error(group: &str, error: &ClientError) -> Self {
        Self::KeyServers { group: group.to_owned(), message: runtime::format_error_chain(error) }
    }
}
