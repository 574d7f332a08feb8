//! Why work on an object did not succeed, and whether trying again can help.

use crds::admin::client::ClientError;
use kube::runtime::finalizer;
use operator_core::key_server::ownership::{self, Foreign};

use crate::authority::AuthorityError;

/// How the words for resizing a volume begin.
pub(crate) const GROW: &str = "let volume claim";

/// Why a reconciliation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{what}: {}", words(.source))]
    Kubernetes { what: String, source: kube::Error },
    /// The authorities of a group.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("{what}: {source}")]
    KeyServer { what: String, source: ClientError },
    /// Credentials for the admin API.
    #[error("the operator's own certificate for the key servers: {0}")]
    Credentials(String),
    /// A Secret that a user provides.
    #[error("{0}")]
    UserSecret(String),
    /// Objects of somebody else that have names which the operator needs.
    #[error("{}", ownership::explain(.0))]
    Foreign(Vec<Foreign>),
    /// What must never be made again is missing.
    #[error("{0}")]
    Irreplaceable(String),
    /// Something that the status tells about, and that is tried again.
    #[error("{0}")]
    Retried(String),
    /// Something that the status tells about, and that somebody has to mend. All else goes on.
    #[error("{0}")]
    Stalled(String),
    /// A namespace whose objects may not be listed.
    #[error(
        "objects of namespace `{0}` may not be listed, so nothing is done there; if it is still wanted, upgrade the chart with its roles"
    )]
    Forbidden(String),
    #[error("{0}")]
    Finalizer(#[source] Box<finalizer::Error<Error>>),
}

/// What the API server says, or why it says nothing.
fn words(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => crds::answer::words(status),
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

/// Says what was done when the API server refused it.
pub(crate) trait Doing<T> {
    /// The error with these words in front.
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, Error>;
}

impl<T> Doing<T> for Result<T, kube::Error> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, Error> {
        self.map_err(|source| Error::Kubernetes {
            what: what(),
            source,
        })
    }
}

/// Says what key servers were asked when they did not do it.
pub(crate) trait Asking<T> {
    fn asking(self, what: &str) -> Result<T, Error>;
}

impl<T> Asking<T> for Result<T, ClientError> {
    fn asking(self, what: &str) -> Result<T, Error> {
        let what = what.to_owned();
        self.map_err(|source| Error::KeyServer { what, source })
    }
}

impl Error {
    /// What [`Self::reason`] can say.
    pub const REASONS: [&str; 10] = [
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

    /// A short word for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Kubernetes { .. } | Self::Finalizer(_) => "Kubernetes",
            Self::Authority(_) => "Authority",
            Self::KeyServer { .. } => "KeyServer",
            Self::Credentials(_) => "Credentials",
            Self::UserSecret(_) => "UserSecret",
            Self::Foreign(_) => "NameTaken",
            Self::Irreplaceable(_) => "Irreplaceable",
            Self::Retried(_) => "Retried",
            Self::Stalled(_) => "Stalled",
            Self::Forbidden(_) => "Forbidden",
        }
    }

    /// The reason of the condition `Stalled`, when trying again does not help.
    pub fn stalled(&self) -> Option<&'static str> {
        match self {
            Self::Kubernetes {
                source: kube::Error::Api(status),
                what,
            } => match status.code {
                403 if status.message.contains("exceeded quota") => Some("QuotaExceeded"),
                // The size of a claim: the storage class does not allow it.
                403 | 422 if what.starts_with(GROW) => Some("StorageRejected"),
                // Something the group passes on, such as resources or labels of pods: its objects are refused until it changes.
                422 => Some("InvalidValue"),
                _ => None,
            },
            Self::UserSecret(_) => Some("InvalidReference"),
            Self::Foreign(_) => Some("NameTaken"),
            Self::Irreplaceable(_) => Some("StorageRejected"),
            Self::Authority(AuthorityError::Damaged { .. } | AuthorityError::UserSecret(_)) => {
                Some("InvalidReference")
            }
            _ => None,
        }
    }
}
