//! Reconcile errors, and their classification as transient or permanent.

use crds::admin::client::ClientError;
use kube::runtime::finalizer;
use operator_core::key_server::ownership::{self, ConflictingObject};

use crate::ca::CaError;

/// Message prefix that identifies a PVC expansion error.
pub(crate) const PVC_EXPANSION_ERROR_PREFIX: &str = "expand volume claim";

/// An error from reconciling an object.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{operation}: {}", describe_kube_error(.source))]
    Kubernetes { operation: String, source: kube::Error },
    /// Loading a group's CAs or issuing a certificate failed.
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error("{operation}: {source}")]
    KeyServer { operation: String, source: ClientError },
    /// The operator's client credentials for the admin API could not be created.
    #[error("cannot create the operator's client certificate for the key servers: {0}")]
    Credentials(String),
    /// A user-provided Secret is missing or invalid.
    #[error("{0}")]
    UserSecret(String),
    /// The operator cannot create some objects, because unrelated objects already have their names.
    #[error("{}", ownership::format_name_conflicts(.0))]
    NameConflict(Vec<ConflictingObject>),
    /// Required data is missing, and generating new data cannot replace it. An example is the key
    /// that encrypts the key servers' volumes.
    #[error("{0}")]
    Irreplaceable(String),
    /// A transient failure that is reported in the status and retried.
    #[error("{0}")]
    Transient(String),
    /// A failure that is reported in the status and needs manual intervention. The other reconcile
    /// steps still run.
    #[error("{0}")]
    Stalled(String),
    /// The operator lacks permission to list objects in this namespace.
    #[error(
        "cannot reconcile namespace `{0}`: no permission to list its objects; upgrade the Helm chart to create the missing RBAC roles"
    )]
    Forbidden(String),
    #[error("{0}")]
    Finalizer(#[source] Box<finalizer::Error<Error>>),
}

/// Formats the API server's error response, or the client error if there was no response.
fn describe_kube_error(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => crds::api_status::error_message(status),
        other => other.to_string(),
    }
}

impl From<finalizer::Error<Error>> for Error {
    fn from(error: finalizer::Error<Error>) -> Self {
        match error {
            finalizer::Error::ApplyFailed(error) | finalizer::Error::CleanupFailed(error) => error,
            other => Self::Finalizer(Box::new(other)),
        }
    }
}

/// Extension trait that adds the failed operation to a Kubernetes API error.
pub(crate) trait KubeResultExt<T> {
    /// Prefixes the error with a description of the operation.
    fn api_context(self, operation: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> KubeResultExt<T> for Result<T, kube::Error> {
    fn api_context(self, operation: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Kubernetes { operation: operation(), source })
    }
}

/// Extension trait that adds the failed operation to a key server admin API error.
pub(crate) trait AdminResultExt<T> {
    fn admin_context(self, operation: &str) -> Result<T, Error>;
}

impl<T> AdminResultExt<T> for Result<T, ClientError> {
    fn admin_context(self, operation: &str) -> Result<T, Error> {
        let operation = operation.to_owned();
        self.map_err(|source| Error::KeyServer { operation, source })
    }
}

impl Error {
    /// All values that [`Self::metric_label`] can return.
    pub const METRIC_LABELS: [&str; 10] = [
        "Kubernetes",
        "Authority",
        "KeyServer",
        "Credentials",
        "UserSecret",
        "NameTaken",
        "Irreplaceable",
        "Retried",
        "Stalled",
        "Forbidden",
    ];

    /// Returns the metric label value for this error.
    pub fn metric_label(&self) -> &'static str {
        match self {
            Self::Kubernetes { .. } | Self::Finalizer(_) => "Kubernetes",
            Self::Ca(_) => "Authority",
            Self::KeyServer { .. } => "KeyServer",
            Self::Credentials(_) => "Credentials",
            Self::UserSecret(_) => "UserSecret",
            Self::NameConflict(_) => "NameTaken",
            Self::Irreplaceable(_) => "Irreplaceable",
            Self::Transient(_) => "Retried",
            Self::Stalled(_) => "Stalled",
            Self::Forbidden(_) => "Forbidden",
        }
    }

    /// Returns the reason for the `Stalled` condition, or `None` if a retry may succeed.
    pub fn stalled_reason(&self) -> Option<&'static str> {
        match self {
            Self::Kubernetes { source: kube::Error::Api(status), operation } => match status.code {
                403 if status.message.contains("exceeded quota") => Some("QuotaExceeded"),
                // Do not retry a rejected PVC expansion. The StorageClass does not allow the
                // requested size.
                403 | 422 if operation.starts_with(PVC_EXPANSION_ERROR_PREFIX) => {
                    Some("StorageRejected")
                }
                // Treat a validation error as permanent. The invalid value comes from the group's
                // spec (pod resources or labels, for example), so retries fail until the spec
                // changes.
                422 => Some("InvalidValue"),
                _ => None,
            },
            Self::UserSecret(_) | Self::Ca(CaError::InvalidUserCa { .. }) => {
                Some("InvalidReference")
            }
            Self::NameConflict(_) => Some("NameTaken"),
            Self::Irreplaceable(_) => Some("StorageRejected"),
            Self::Ca(CaError::InvalidCaSecret { .. } | CaError::InvalidUserSecret(_)) => {
                Some("InvalidReference")
            }
            _ => None,
        }
    }
}
