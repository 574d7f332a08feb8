//! The way to a cluster, and which namespaces a command is about.

use std::ffi::OsStr;
use std::fmt::Debug;

use kube::api::{ListParams, Patch, PatchParams};
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Config, Resource};
use runtime::patience::Patience;
use serde::de::DeserializeOwned;

use super::arguments::ClusterArguments;
use super::error::{ClusterError, is_forbidden};

/// A kind whose objects are in namespaces.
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

/// A client with the namespace that a command is about.
#[derive(Clone)]
pub struct Connection {
    pub client: Client,
    /// Where the API server is.
    pub server: String,
    /// The namespace of everything that is named.
    pub namespace: String,
    /// Whether lists go over all namespaces.
    pub all_namespaces: bool,
}

impl Connection {
    /// Reads the kubeconfig as kubectl does.
    pub async fn open(choice: &ClusterArguments) -> Result<Self, ClusterError> {
        if choice.user.is_none() && !choice.user_groups.is_empty() {
            let message = "--as-group needs --as, the user who is in these groups";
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
            // In a pod there is a service account instead.
            None => Config::incluster().map_err(|_| {
                ClusterError::NoCluster("there is no kubeconfig file here".to_owned())
            })?,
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

    /// Objects of the namespace.
    pub fn named<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Objects of the namespace, or of all.
    pub fn listed<K: Kind>(&self) -> Api<K> {
        if self.all_namespaces {
            Api::all(self.client.clone())
        } else {
            self.named()
        }
    }

    /// The objects that [`Self::listed`] reaches, with these labels if any are named. `doing` is for the message of an error.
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

    /// Lists the objects of all namespaces, or only those of this one if the user may not see more.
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

    /// The same connection for another namespace.
    pub fn within(&self, namespace: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            all_namespaces: false,
            ..self.clone()
        }
    }

    /// The same connection for its own namespace alone.
    pub fn here(&self) -> Self {
        self.within(&self.namespace)
    }

    /// The same connection for all namespaces.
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

/// The kubeconfig that a choice means; `None` when there is none. As for kubectl, a file that `KUBECONFIG` lists need not be
/// there, but one that is named by an option must.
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

/// The files of a list that are there, as one; `None` when none is.
fn merged(listed: &OsStr) -> Result<Option<Kubeconfig>, KubeconfigError> {
    std::env::split_paths(listed)
        .filter(|path| path.exists())
        .map(Kubeconfig::read_from)
        .try_fold(None, |all: Option<Kubeconfig>, next| {
            all.unwrap_or_default().merge(next?).map(Some)
        })
}

/// Merges `patch` into an object, unless the object is gone.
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
