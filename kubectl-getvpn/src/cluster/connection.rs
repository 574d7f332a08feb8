//! Kubernetes client setup and the namespace scope of a command.

use std::ffi::OsStr;
use std::fmt::Debug;

use kube::api::{ListParams, Patch, PatchParams};
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Config, Resource};
use runtime::api_timeout::Patience;
use serde::de::DeserializeOwned;

use super::arguments::ClusterArguments;
use super::error::{ClusterError, is_forbidden};

/// A namespaced Kubernetes resource type.
pub trait Kind:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<K> Kind for K where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned
{
}

/// A Kubernetes client and the namespace that a command operates on.
#[derive(Clone)]
pub struct Connection {
    pub client: Client,
    /// URL of the API server.
    pub server: String,
    /// Namespace in which object names are resolved.
    pub namespace: String,
    /// Whether list requests cover all namespaces.
    pub all_namespaces: bool,
}

impl Connection {
    /// Creates a client, loading the kubeconfig the same way as kubectl.
    pub async fn open(choice: &ClusterArguments) -> Result<Self, ClusterError> {
        if choice.user.is_none() && !choice.user_groups.is_empty() {
            let message = "--as-group needs --as to specify the user to impersonate";
            return Err(ClusterError::Usage(message.to_owned()));
        }
        let options = KubeConfigOptions {
            context: choice.context.clone(),
            ..KubeConfigOptions::default()
        };
        let mut config = match kubeconfig(choice)? {
            Some(kubeconfig) => Config::from_custom_kubeconfig(kubeconfig, &options)
                .await
                .map_err(|error| no_cluster(&error))?,
            // Without a kubeconfig, fall back to the in-cluster service account.
            None => Config::incluster()
                .map_err(|_| ClusterError::NoCluster("no kubeconfig file found".to_owned()))?,
        };
        if choice.user.is_some() {
            config.auth_info.impersonate.clone_from(&choice.user);
            config.auth_info.impersonate_groups = Some(choice.user_groups.clone());
        }
        let namespace = choice
            .namespace
            .clone()
            .unwrap_or_else(|| config.default_namespace.clone());
        let server = config.cluster_url.to_string();
        let patience = choice.request_timeout.map(Patience).unwrap_or_default();
        let builder = ClientBuilder::try_from(config).map_err(|error| no_cluster(&error))?;
        let client = builder.with_layer(&patience).build();
        Ok(Self {
            client,
            server,
            namespace,
            all_namespaces: choice.all_namespaces,
        })
    }

    /// Returns an API handle for the connection's namespace.
    pub fn named<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Returns an API handle for listing: cluster-wide with `--all-namespaces`, otherwise
    /// namespaced.
    pub fn listed<K: Kind>(&self) -> Api<K> {
        if self.all_namespaces {
            Api::all(self.client.clone())
        } else {
            self.named()
        }
    }

    /// Lists objects through [`Self::list_api`] with an optional label selector. `operation`
    /// describes the request in error messages.
    pub async fn list<K: Kind>(
        &self,
        labels: Option<&str>,
        doing: &str,
    ) -> Result<Vec<K>, ClusterError> {
        let all = ListParams::default;
        let which = labels.map_or_else(all, |labels| all().labels(labels));
        let listed = self.listed().list(&which).await;
        Ok(listed.map_err(ClusterError::api(doing))?.items)
    }

    /// Lists objects in all namespaces, falling back to the connection's namespace if that is
    /// forbidden.
    pub async fn list_visible<K: Kind>(
        &self,
        parameters: &ListParams,
        doing: &str,
    ) -> Result<Vec<K>, ClusterError> {
        let listed = match self.everywhere().listed().list(parameters).await {
            Err(error) if is_forbidden(&error) => self.named().list(parameters).await,
            result => result,
        };
        Ok(listed.map_err(ClusterError::api(doing))?.items)
    }

    /// Returns a copy of this connection scoped to `namespace`.
    pub fn within(&self, namespace: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            all_namespaces: false,
            ..self.clone()
        }
    }

    /// Returns a copy of this connection that ignores `--all-namespaces`.
    pub fn here(&self) -> Self {
        self.within(&self.namespace)
    }

    /// Returns a copy of this connection that lists across all namespaces.
    pub fn everywhere(&self) -> Self {
        Self {
            all_namespaces: true,
            ..self.clone()
        }
    }
}

fn no_cluster(error: &dyn std::error::Error) -> ClusterError {
    ClusterError::NoCluster(runtime::causes(error))
}

/// Loads the kubeconfig selected by `args`, or returns `None` if there is none. As in kubectl,
/// files listed in `KUBECONFIG` may be missing, but a `--kubeconfig` file must exist.
fn kubeconfig(choice: &ClusterArguments) -> Result<Option<Kubeconfig>, ClusterError> {
    if let Some(path) = &choice.kubeconfig {
        let read = Kubeconfig::read_from(path);
        return read.map(Some).map_err(|error| no_cluster(&error));
    }
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let read = if listed.is_empty() {
        Kubeconfig::read().map(Some)
    } else {
        merged(&listed)
    };
    match read {
        Err(KubeconfigError::ReadConfig(error, _))
            if error.kind() == std::io::ErrorKind::NotFound =>
        {
            Ok(None)
        }
        Err(KubeconfigError::FindPath) => Ok(None),
        read => read.map_err(|error| no_cluster(&error)),
    }
}

/// Merges the kubeconfig files in `paths`, skipping missing files. Returns `None` if all are
/// missing.
fn merged(listed: &OsStr) -> Result<Option<Kubeconfig>, KubeconfigError> {
    std::env::split_paths(listed)
        .filter(|path| path.exists())
        .map(Kubeconfig::read_from)
        .try_fold(None, |all: Option<Kubeconfig>, next| {
            all.unwrap_or_default().merge(next?).map(Some)
        })
}

/// Applies a JSON merge patch to an object. A missing object is not an error.
pub async fn merge<K>(
    api: &Api<K>,
    name: &str,
    patch: serde_json::Value,
    doing: &str,
) -> Result<(), ClusterError>
where
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    match api
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result.map(drop).map_err(ClusterError::api(doing)),
    }
}
