//! Kubernetes client setup and the namespace scope of a command.

use std::ffi::OsStr;
use std::fmt::Debug;
use std::path::Path;

use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Config, Resource};
use operator_core::objects::decode::Decoded;
use runtime::api_timeout::TimeoutLayer;
use serde::de::DeserializeOwned;

use super::arguments::ClusterArguments;
use super::error::{ClusterError, is_forbidden, is_not_found};

pub const FIELD_MANAGER: &str = "kubectl-getvpn";

/// A namespaced Kubernetes resource type.
pub trait NamespacedResource:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<K> NamespacedResource for K where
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
    /// The kubeconfig's name for the cluster. `None` in a pod.
    pub cluster_name: Option<String>,
    /// Namespace in which object names are resolved.
    pub namespace: String,
    /// Whether list requests cover all namespaces.
    pub all_namespaces: bool,
    /// Label selector that restricts lists of groups.
    pub group_selector: Option<String>,
    /// The value of `--operator-namespace`.
    pub operator_namespace: Option<String>,
    /// Whether the API server only checks the writes. See [`Self::dry_run`].
    pub is_dry_run: bool,
}

impl Connection {
    /// Creates a client, loading the kubeconfig the same way as kubectl.
    pub async fn open(args: &ClusterArguments) -> Result<Self, ClusterError> {
        if args.user.is_none() && !args.user_groups.is_empty() {
            let message = "--as-group needs --as to specify the user to impersonate";
            return Err(ClusterError::Usage(message.to_owned()));
        }
        let options =
            KubeConfigOptions { context: args.context.clone(), ..KubeConfigOptions::default() };
        let kubeconfig = load_kubeconfig(args)?;
        let cluster_name = kubeconfig.as_ref().and_then(|file| {
            let name = args.context.as_ref().or(file.current_context.as_ref())?;
            let named = file.contexts.iter().find(|named| named.name == *name)?;
            Some(named.context.as_ref()?.cluster.clone())
        });
        let mut config = match kubeconfig {
            Some(kubeconfig) => Config::from_custom_kubeconfig(kubeconfig, &options)
                .await
                .map_err(|error| wrap_kubeconfig_error(&error))?,
            // Without a kubeconfig, fall back to the in-cluster service account.
            None => Config::incluster()
                .map_err(|_| ClusterError::NoCluster("no kubeconfig file found".to_owned()))?,
        };
        if args.user.is_some() {
            config.auth_info.impersonate.clone_from(&args.user);
            config.auth_info.impersonate_groups = Some(args.user_groups.clone());
        }
        let namespace = args.namespace.clone().unwrap_or_else(|| config.default_namespace.clone());
        let server = config.cluster_url.to_string();
        let timeout = args.request_timeout.map(TimeoutLayer).unwrap_or_default();
        let builder =
            ClientBuilder::try_from(config).map_err(|error| wrap_kubeconfig_error(&error))?;
        let client = builder.with_layer(&timeout).build();
        Ok(Self {
            client,
            server,
            cluster_name,
            namespace,
            all_namespaces: args.all_namespaces,
            group_selector: None,
            operator_namespace: args.operator_namespace.clone(),
            is_dry_run: false,
        })
    }

    /// Returns an API handle for the connection's namespace.
    pub fn namespaced_api<K: NamespacedResource>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Returns an API handle for listing: cluster-wide with `--all-namespaces`, otherwise
    /// namespaced.
    pub fn api_for_listing<K: NamespacedResource>(&self) -> Api<K> {
        if self.all_namespaces { Api::all(self.client.clone()) } else { self.namespaced_api() }
    }

    /// Lists a custom resource. There is none if its CRD is missing.
    pub async fn list_if_served<K: NamespacedResource>(&self) -> Result<Vec<K>, ClusterError> {
        match list_valid(self.api_for_listing(), &ListParams::default()).await {
            Err(error) if is_not_found(&error) => Ok(Vec::new()),
            listed => {
                listed.map_err(ClusterError::wrap_api_error(format!("list {}s", K::kind(&()))))
            }
        }
    }

    /// Lists objects through [`Self::api_for_listing`] with an optional label selector. `operation`
    /// describes the request in error messages.
    pub async fn list<K: NamespacedResource>(
        &self,
        labels: Option<&str>,
        operation: &str,
    ) -> Result<Vec<K>, ClusterError> {
        let all = ListParams::default;
        let params = labels.map_or_else(all, |labels| all().labels(labels));
        let listed = list_valid(self.api_for_listing(), &params).await;
        listed.map_err(ClusterError::wrap_api_error(operation))
    }

    /// Lists objects in all namespaces. If RBAC forbids a cluster-wide list, lists only the current
    /// namespace.
    pub async fn list_in_accessible_namespaces<K: NamespacedResource>(
        &self,
        parameters: &ListParams,
        operation: &str,
    ) -> Result<Vec<K>, ClusterError> {
        let listed = match list_valid(Api::all(self.client.clone()), parameters).await {
            Err(error) if is_forbidden(&error) => {
                list_valid(self.namespaced_api(), parameters).await
            }
            result => result,
        };
        listed.map_err(ClusterError::wrap_api_error(operation))
    }

    /// Returns a copy of this connection scoped to `namespace`.
    pub fn with_namespace(&self, namespace: &str) -> Self {
        Self { namespace: namespace.to_owned(), all_namespaces: false, ..self.clone() }
    }

    /// Returns a copy of this connection that ignores `--all-namespaces`.
    pub fn with_current_namespace(&self) -> Self {
        self.with_namespace(&self.namespace)
    }

    /// Returns a copy of this connection that lists across all namespaces.
    pub fn with_all_namespaces(&self) -> Self {
        Self { all_namespaces: true, ..self.clone() }
    }

    /// Returns a copy whose writes pass validation and admission, and are then discarded. A command
    /// that writes several objects tries them with it first, so that a refusal changes nothing.
    pub fn dry_run(&self) -> Self {
        Self { is_dry_run: true, ..self.clone() }
    }

    pub fn patch_params(&self) -> PatchParams {
        PatchParams { dry_run: self.is_dry_run, ..PatchParams::default() }
    }

    /// Returns the parameters of a server-side apply.
    pub fn apply_params(&self) -> PatchParams {
        PatchParams { dry_run: self.is_dry_run, ..PatchParams::apply(FIELD_MANAGER) }
    }

    pub fn post_params(&self) -> PostParams {
        PostParams { dry_run: self.is_dry_run, ..PostParams::default() }
    }

    pub fn delete_params(&self) -> DeleteParams {
        DeleteParams { dry_run: self.is_dry_run, ..DeleteParams::background() }
    }

    /// Applies a JSON merge patch, and returns the result. A missing object is not an error.
    pub async fn merge_patch<K: Clone + Debug + DeserializeOwned>(
        &self,
        api: &Api<K>,
        name: &str,
        patch: serde_json::Value,
        operation: &str,
    ) -> Result<Option<K>, ClusterError> {
        match api.patch(name, &self.patch_params(), &Patch::Merge(patch)).await {
            Err(error) if is_not_found(&error) => Ok(None),
            result => result.map(Some).map_err(ClusterError::wrap_api_error(operation)),
        }
    }

    /// Deletes an object, unless it is missing. Returns it if it still exists.
    pub async fn delete<K: Clone + Debug + DeserializeOwned>(
        &self,
        api: &Api<K>,
        name: &str,
        operation: &str,
    ) -> Result<Option<K>, ClusterError> {
        match api.delete(name, &self.delete_params()).await {
            Ok(deleted) => Ok(deleted.left()),
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(ClusterError::wrap_api_error(operation)(error)),
        }
    }
}

/// Lists objects. Names those that cannot be decoded in a note, and skips them.
pub async fn list_valid<K>(api: Api<Decoded<K>>, parameters: &ListParams) -> kube::Result<Vec<K>>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let objects = api.list(parameters).await?.into_iter();
    let valid = objects.filter_map(|Decoded(object)| {
        object.inspect_err(|error| runtime::print_error!("note: {error}")).ok()
    });
    Ok(valid.collect())
}

/// Returns the arguments for one of several clusters. `name` is a context, or else a kubeconfig file.
///
/// Installers give every cluster's user the same name, and a merged kubeconfig keeps only the first.
/// So a context is taken from its own file, if that has all it needs.
pub fn select_cluster(
    args: &ClusterArguments,
    name: &str,
) -> Result<ClusterArguments, ClusterError> {
    let has_context = |file: &Kubeconfig| file.contexts.iter().any(|named| named.name == name);
    let mut selected = ClusterArguments { context: Some(name.to_owned()), ..args.clone() };
    if Path::new(name).is_file() && !load_kubeconfig(args)?.as_ref().is_some_and(has_context) {
        selected.kubeconfig = Some(name.into());
        selected.context = load_kubeconfig(&selected)?.and_then(|file| file.current_context);
    } else if args.kubeconfig.is_none() {
        let paths = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let files = std::env::split_paths(&paths);
        let mut files = files.filter_map(|path| Some((Kubeconfig::read_from(&path).ok()?, path)));
        let own = files.find(|(file, _)| has_context(file));
        selected.kubeconfig = own.filter(|(file, _)| is_complete(file, name)).map(|(_, path)| path);
    }
    Ok(selected)
}

fn is_complete(file: &Kubeconfig, context: &str) -> bool {
    let named = file.contexts.iter().find(|named| named.name == context);
    named.and_then(|named| named.context.as_ref()).is_some_and(|context| {
        file.clusters.iter().any(|cluster| cluster.name == context.cluster)
            && file.auth_infos.iter().any(|user| Some(&user.name) == context.user.as_ref())
    })
}

fn wrap_kubeconfig_error(error: &dyn std::error::Error) -> ClusterError {
    ClusterError::NoCluster(runtime::format_error_chain(error))
}

/// Loads the kubeconfig selected by `args`, or returns `None` if there is none. As in kubectl,
/// files listed in `KUBECONFIG` may be missing, but a `--kubeconfig` file must exist.
fn load_kubeconfig(args: &ClusterArguments) -> Result<Option<Kubeconfig>, ClusterError> {
    if let Some(path) = &args.kubeconfig {
        let read = Kubeconfig::read_from(path);
        return read.map(Some).map_err(|error| wrap_kubeconfig_error(&error));
    }
    let paths = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let read =
        if paths.is_empty() { Kubeconfig::read().map(Some) } else { merge_kubeconfigs(&paths) };
    match read {
        Err(KubeconfigError::ReadConfig(error, _))
            if error.kind() == std::io::ErrorKind::NotFound =>
        {
            Ok(None)
        }
        Err(KubeconfigError::FindPath) => Ok(None),
        read => read.map_err(|error| wrap_kubeconfig_error(&error)),
    }
}

/// Merges the kubeconfig files in `paths`, skipping missing files. Returns `None` if all are
/// missing.
fn merge_kubeconfigs(paths: &OsStr) -> Result<Option<Kubeconfig>, KubeconfigError> {
    std::env::split_paths(paths)
        .filter(|path| path.exists())
        .map(Kubeconfig::read_from)
        .try_fold(None, |merged: Option<Kubeconfig>, next| {
            merged.unwrap_or_default().merge(next?).map(Some)
        })
}
