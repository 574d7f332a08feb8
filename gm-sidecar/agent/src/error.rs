//! Errors of the node agent and its subcommands.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crds::node_member::PodName;
use gm_feed::node::Blocker;
use gm_sidecar_member::agent_api::RequestError;
use gm_sidecar_member::privileges::PrivilegeError;
use gm_sidecar_member::runner::RunError;

/// An error of the node agent or one of its subcommands.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot {operation}: {source}")]
    Io { operation: &'static str, source: io::Error },
    #[error("{}: {source}", path.display())]
    CniConfig { path: PathBuf, source: CniConfigError },
    #[error(
        "another program keeps removing getvpn's CNI configuration; with Cilium, set `cni.exclusive=false`"
    )]
    CniConfigRemoved,
    #[error("members cannot run on this node: {0}")]
    Unsupported(#[from] gm_sidecar_member::requirements::Missing),
    #[error("the node agent is still taking over the members from the previous agent")]
    TakingOver,
    #[error("cannot take over pod {pod} from the previous agent: {source}")]
    TakeoverBlocked { pod: PodName, source: Blocker },
    #[error(
        "the node agent's worker process does not respond; see `node_worker_failed` in the log"
    )]
    NoWorker,
    #[error(
        "namespace `{0}` was released by `kubectl getvpn unprotect --now`; run that command again to free this pod"
    )]
    Released(String),
    #[error("the node agent is being replaced")]
    Closed,
    #[error("thread `{0}` panicked")]
    Panicked(&'static str),
    #[error("invalid request: {0}")]
    InvalidRequest(#[source] io::Error),
    #[error("the pod's member may not use this {0}")]
    NotOwn(&'static str),
    #[error("invalid sandbox ID `{0}`")]
    InvalidSandboxId(String),
    /// The member has no keys. `reason` comes from the member's log or readiness probe.
    #[error("the pod's member has no keys: {reason}")]
    NoKeys { reason: String },
    #[error("the pod with UID {uid} has no member on this node, or is still being created")]
    MemberNotFound { uid: String },
    #[error("no network namespace in {0} has the pod's IP addresses; restart the pod")]
    NetnsNotFound(&'static str),
    #[error("several network namespaces have the pod's IP addresses; restart the pod")]
    NetnsAmbiguous,
    #[error("the pod has no address yet, and joins when it gets one")]
    NoAddressYet,
    #[error("{} has no cgroup for the pod with UID {uid}", root.display())]
    CgroupNotFound { uid: String, root: PathBuf },
    #[error("interrupted while waiting for the member to become ready")]
    Interrupted,
    #[error(transparent)]
    Privileges(#[from] PrivilegeError),
    #[error(transparent)]
    Cleanup(Box<RunError>),
    #[error(transparent)]
    Request(#[from] RequestError),
    /// An error in an `Arc`, so that it can be returned to several callers.
    #[error(transparent)]
    Shared(#[from] Arc<NodeError>),
}

impl NodeError {
    /// Returns a `map_err` adapter that adds the path to an I/O error.
    pub(crate) fn with_path<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> Self {
        move |source| Self::File { path: path.to_owned(), source: source.into() }
    }

    /// Returns a `map_err` adapter that adds the failed operation to an I/O error.
    pub(crate) fn with_operation<E: Into<io::Error>>(
        operation: &'static str,
    ) -> impl FnOnce(E) -> Self {
        move |source| Self::Io { operation, source: source.into() }
    }
}

/// Error adding getvpn's plugin to the node's CNI plugin chain.
#[derive(Debug, thiserror::Error)]
pub enum CniConfigError {
    #[error("cannot install getvpn's CNI plugin until the node has a primary CNI configuration")]
    NotFound,
    #[error(
        "this CNI configuration file overrides getvpn's, because its name sorts before {0}; rename the file so that it sorts later"
    )]
    SortsBefore(&'static str),
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("invalid CNI configuration: expected a `type` or `plugins` field")]
    NoPlugins,
    #[error(
        "Multus is not supported in node mode, because it would mistake getvpn's CNI configuration file for the default network; use sidecars instead of the node agent"
    )]
    Multus,
    #[error(
        "cannot find the CNI plugin `{0}`; set `nodeAgent.networkPlugins` to the container runtime's CNI binary directory"
    )]
    MissingBinary(String),
}

impl CniConfigError {
    pub(crate) fn with_path(self, path: &Path) -> NodeError {
        NodeError::CniConfig { path: path.to_owned(), source: self }
    }
}
