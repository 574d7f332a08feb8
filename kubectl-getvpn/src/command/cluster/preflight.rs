//! The `preflight` command: reads the cluster and prints the result of [`preflight::check`].

use std::fmt::Debug;
use std::process::ExitCode;

use k8s_openapi::api::core::v1::{Container, Namespace, Pod, PodSpec};
use kube::api::{ListParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use operator_core::objects::labels::POD_SECURITY_ENFORCE_LABEL;
use operator_core::pods::namespace_protection::cold_start::is_platform_namespace;
use serde::de::DeserializeOwned;

use super::ClusterSession;
use crate::cluster::connection::list_valid;
use crate::cluster::error::{ClusterError, is_forbidden};
use crate::cluster::installation::{Installation, scan_plugin_policies};
use crate::cluster::preflight::{self, ClusterState, NETWORK_CONFIG_MAPS};
use crate::cluster::protect_preflight::{find_plugin_policies, get_namespace};
use crate::cluster::table::render_structured;
use crate::command::{CommandError, exit_code_for_checks};

impl ClusterSession {
    pub(super) async fn preflight(&self, namespaces: &[String]) -> Result<ExitCode, CommandError> {
        let report = preflight::check(&self.read_cluster_state(namespaces).await?);
        if self.output.is_structured() {
            try_print!("{}", render_structured(self.output, &serde_json::json!(report)));
        } else {
            try_print!("{report}");
        }
        Ok(exit_code_for_checks(report.passed))
    }

    /// Reads only the DaemonSets and ConfigMaps, which describe the network plugin.
    pub(super) async fn read_network_state(&self) -> Result<ClusterState, ClusterError> {
        let mut state = ClusterState::default();
        for name in NETWORK_CONFIG_MAPS {
            let selector = format!("metadata.name={name}");
            let found = self.list_cluster_wide(&selector, &mut state.forbidden);
            state.config_maps.extend(found.await?);
        }
        state.daemon_sets = self.list_cluster_wide("", &mut state.forbidden).await?;
        let installation = Installation::find(&self.connection).await?;
        state.remove_untrusted_objects(&installation.namespaced.namespace);
        Ok(state)
    }

    pub(super) async fn read_cluster_state(
        &self,
        names: &[String],
    ) -> Result<ClusterState, ClusterError> {
        let version = self.connection.client.apiserver_version().await;
        let version =
            version.map_err(ClusterError::wrap_api_error("read the Kubernetes version"))?;
        let mut network = self.read_network_state().await?;
        let mut forbidden = std::mem::take(&mut network.forbidden);
        let mut namespaces = Vec::<Namespace>::new();
        for name in names {
            namespaces.push(get_namespace(&self.connection, name).await?);
        }
        if names.is_empty() {
            namespaces = self.list_cluster_wide("", &mut forbidden).await?;
            namespaces.retain(|namespace| {
                let name = namespace.name_any();
                !is_platform_namespace(&name) && name != "getvpn-system"
            });
        }
        let mut policies = scan_plugin_policies(&self.connection).await?;
        forbidden.append(&mut policies.unreadable);
        forbidden.append(&mut policies.unknown);
        let mut plugin_policies = Vec::new();
        for namespace in &namespaces {
            let found = find_plugin_policies(&self.connection, &policies, namespace).await?;
            plugin_policies
                .extend(found.describe_bypass(false).map(|bypass| (namespace.name_any(), bypass)));
        }
        Ok(ClusterState {
            plugin_policies,
            version: version.git_version,
            nodes: self.list_cluster_wide("", &mut forbidden).await?,
            webhooks: self.list_cluster_wide("", &mut forbidden).await?,
            storage_classes: self.list_cluster_wide("", &mut forbidden).await?,
            quotas: self.list_cluster_wide("", &mut forbidden).await?,
            limit_ranges: self.list_cluster_wide("", &mut forbidden).await?,
            default_pod_security: self.detect_default_pod_security(&namespaces).await,
            namespaces,
            forbidden,
            ..network
        })
    }

    /// Lists objects across the cluster. If RBAC denies the request, adds the resource type to
    /// `forbidden` and returns an empty list.
    async fn list_cluster_wide<K>(
        &self,
        field_selector: &str,
        forbidden: &mut Vec<String>,
    ) -> Result<Vec<K>, ClusterError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let api = Api::all(self.connection.client.clone());
        match list_valid(api, &ListParams::default().fields(field_selector)).await {
            Ok(list) => Ok(list),
            Err(error) if is_forbidden(&error) => {
                forbidden.push(K::plural(&()).into_owned());
                Ok(Vec::new())
            }
            Err(error) => {
                Err(ClusterError::wrap_api_error(format!("list {}", K::plural(&())))(error))
            }
        }
    }

    /// Returns the cluster's default Pod Security level if it is stricter than `privileged`.
    ///
    /// No API exposes this setting. To detect it, this function creates a `hostNetwork` pod in an
    /// unlabelled namespace as a dry run. Only the `privileged` level admits such a pod.
    async fn detect_default_pod_security(&self, namespaces: &[Namespace]) -> Option<&'static str> {
        let namespace =
            namespaces.iter().find(|it| !it.labels().contains_key(POD_SECURITY_ENFORCE_LABEL))?;
        let container = Container {
            name: "main".to_owned(),
            image: Some("none".to_owned()),
            ..Container::default()
        };
        let mut pod = Pod {
            spec: Some(PodSpec {
                host_network: Some(true),
                containers: vec![container],
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        pod.metadata.generate_name = Some("getvpn-preflight-".to_owned());
        let pods = self.connection.with_namespace(&namespace.name_any()).namespaced_api();
        let dry_run = PostParams { dry_run: true, ..PostParams::default() };
        let error = pods.create(&dry_run, &pod).await.err()?.to_string();
        ["baseline", "restricted"]
            .into_iter()
            .find(|level| error.contains(&format!("PodSecurity \"{level}")))
    }
}
