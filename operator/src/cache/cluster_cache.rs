//! The watch stores of all resource kinds that the operator caches.

use crds::signer;
use crds::v1alpha1::{GetVpnGroup, GroupMember, Resources, SecurityAssociation};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{
    ConfigMap, LimitRange, Namespace, Node, Pod, ResourceQuota, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::Client;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher;
use operator_core::objects::labels;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_member::pods::pod_ip_addresses;
use tokio::task::JoinSet;

use crate::cache::outsiders::Outsiders;
use crate::cache::plugin_policies::PluginPolicyCache;
use crate::cli::Arguments;
use crate::k8s::watch_store::{self, IndexKey, WatchStore};

/// Number of pods in one response of the initial list. A parsed pod with its `managedFields` is many
/// times larger than a cached one, and a whole page is in memory at once.
const POD_PAGE_SIZE: u32 = 100;

/// The operator's view of the cluster: one watch store per resource kind.
#[derive(Clone)]
pub struct ClusterCache {
    pub groups: WatchStore<GetVpnGroup>,
    pub associations: WatchStore<SecurityAssociation>,
    pub members: WatchStore<GroupMember>,
    /// The pods that run a member or have the `getvpn.dev/role` label, such as key servers.
    ///
    /// A member pod lacks most of its spec. Before reading another field, keep it in `cache::trim`.
    pub pods: WatchStore<Pod>,
    pub outsiders: Outsiders,
    /// The StatefulSets of key servers.
    pub stateful_sets: WatchStore<StatefulSet>,
    pub owned: OwnedObjectWatches,
    /// All Services. kube-proxy cannot see inside encrypted packets, so members translate Service
    /// IPs to pod IPs (DNAT) themselves.
    pub services: WatchStore<Service>,
    pub endpoint_slices: WatchStore<EndpointSlice>,
    /// All NetworkPolicies. The CNI plugin cannot see inside ESP packets, so members enforce the
    /// policies themselves.
    pub network_policies: WatchStore<NetworkPolicy>,
    pub plugin_policies: PluginPolicyCache,
    /// All ResourceQuotas. The operator reads quotas and LimitRanges only to explain why a pod was
    /// rejected. Its readiness does not depend on these watches.
    pub quotas: WatchStore<ResourceQuota>,
    pub limit_ranges: WatchStore<LimitRange>,
    /// All Nodes. They provide the source addresses of kubelet probes.
    pub nodes: WatchStore<Node>,
    /// CertificateSigningRequests from gateways and VMs. Only the CSR signer uses this watch, so
    /// operator readiness does not wait for it.
    pub certificate_requests: WatchStore<CertificateSigningRequest>,
    /// Namespace metadata; `None` if the operator is limited to specific namespaces and therefore
    /// cannot read Namespaces.
    pub namespaces: Option<WatchStore<PartialObjectMeta<Namespace>>>,
}

/// Metadata-only watches on the operator-managed objects. They detect when someone else modifies
/// such an object.
#[derive(Clone)]
pub struct OwnedObjectWatches {
    /// The ConfigMaps for key server configuration and for certificate enrolment.
    pub config_maps: WatchStore<PartialObjectMeta<ConfigMap>>,
    pub services: WatchStore<PartialObjectMeta<Service>>,
    pub service_accounts: WatchStore<PartialObjectMeta<ServiceAccount>>,
    pub disruption_budgets: WatchStore<PartialObjectMeta<PodDisruptionBudget>>,
    pub network_policies: WatchStore<PartialObjectMeta<NetworkPolicy>>,
}

impl ClusterCache {
    pub(crate) fn start(client: &Client, arguments: &Arguments, tasks: &mut JoinSet<()>) -> Self {
        let scopes = namespaces_to_watch(arguments);
        let all = watcher::Config::default();
        let managed = watcher::Config::default().labels(&format!(
            "app.kubernetes.io/managed-by={}",
            labels::FIELD_MANAGER
        ));
        let outsiders = Outsiders::new();
        let for_signer =
            watcher::Config::default().fields(&format!("spec.signerName={}", signer::SIGNER));
        let plugin_policies = PluginPolicyCache::new(client);
        tasks.spawn(plugin_policies.clone().poll());
        Self {
            plugin_policies,
            groups: watch_store::watch(client, &scopes, &all, tasks),
            associations: watch_store::watch(client, &scopes, &all, tasks),
            members: watch_store::watch(client, &scopes, &all, tasks),
            pods: watch_store::watch_indexed(
                client,
                &scopes,
                &all.clone().page_size(POD_PAGE_SIZE),
                pod_index_keys,
                |scope| outsiders.build_filter(scope),
                tasks,
            ),
            outsiders,
            stateful_sets: watch_store::watch(client, &scopes, &managed, tasks),
            owned: OwnedObjectWatches {
                config_maps: watch_store::watch(client, &scopes, &managed, tasks),
                services: watch_store::watch(client, &scopes, &managed, tasks),
                service_accounts: watch_store::watch(client, &scopes, &managed, tasks),
                disruption_budgets: watch_store::watch(client, &scopes, &managed, tasks),
                network_policies: watch_store::watch(client, &scopes, &managed, tasks),
            },
            services: watch_store::watch(client, &scopes, &all, tasks),
            endpoint_slices: watch_store::watch(client, &scopes, &all, tasks),
            network_policies: watch_store::watch(client, &scopes, &all, tasks),
            quotas: watch_store::watch(client, &scopes, &all, tasks),
            limit_ranges: watch_store::watch(client, &scopes, &all, tasks),
            nodes: watch_store::watch_cluster_scoped(client, &all, tasks),
            certificate_requests: watch_store::watch_cluster_scoped(client, &for_signer, tasks),
            namespaces: arguments
                .watch_namespaces
                .is_empty()
                .then(|| watch_store::watch_cluster_scoped(client, &all, tasks)),
        }
    }

    /// Returns whether every watch has completed its initial list in `namespace`. Until then, a
    /// cache miss does not prove that an object is absent.
    pub fn is_namespace_synced(&self, namespace: &str) -> bool {
        self.groups.is_namespace_synced(namespace)
            && self.associations.is_namespace_synced(namespace)
            && self.members.is_namespace_synced(namespace)
            && self.pods.is_namespace_synced(namespace)
            && self.stateful_sets.is_namespace_synced(namespace)
            && self.services.is_namespace_synced(namespace)
            && self.endpoint_slices.is_namespace_synced(namespace)
            && self.network_policies.is_namespace_synced(namespace)
            && self.owned.config_maps.is_namespace_synced(namespace)
            && self.owned.services.is_namespace_synced(namespace)
            && self.owned.service_accounts.is_namespace_synced(namespace)
            && self.owned.disruption_budgets.is_namespace_synced(namespace)
            && self.owned.network_policies.is_namespace_synced(namespace)
    }

    /// Returns whether `unprotect --now` has released the namespace. Always false if the operator
    /// cannot read Namespaces.
    pub fn is_namespace_released(&self, name: &str) -> bool {
        let namespace = (self.namespaces.as_ref()).and_then(|it| it.get_cluster_scoped(name));
        namespace.is_some_and(|it| labels::is_released(&it.metadata))
    }

    /// Returns an error message if the sidecar's `resources` violate a ResourceQuota or LimitRange
    /// in `namespace`.
    pub fn find_quota_conflict(&self, namespace: &str, resources: &Resources) -> Option<String> {
        let (quotas, ranges) = (
            self.quotas.in_namespace(namespace),
            self.limit_ranges.in_namespace(namespace),
        );
        operator_core::pods::injection::find_quota_conflict(resources, &quotas, &ranges)
            .filter(|_| self.limit_ranges.is_namespace_synced(namespace))
    }

    /// Waits until all watch caches have synced. Skips namespaces in which the operator lacks the
    /// RBAC `list` permission.
    pub async fn wait_until_synced(&self) {
        self.groups.wait_until_synced().await;
        self.associations.wait_until_synced().await;
        self.members.wait_until_synced().await;
        self.pods.wait_until_synced().await;
        self.stateful_sets.wait_until_synced().await;
        self.services.wait_until_synced().await;
        self.endpoint_slices.wait_until_synced().await;
        self.network_policies.wait_until_synced().await;
        self.nodes.wait_until_synced().await;
        self.owned.config_maps.wait_until_synced().await;
        self.owned.services.wait_until_synced().await;
        self.owned.service_accounts.wait_until_synced().await;
        self.owned.disruption_budgets.wait_until_synced().await;
        self.owned.network_policies.wait_until_synced().await;
        if let Some(namespaces) = &self.namespaces {
            namespaces.wait_until_synced().await;
        }
    }
}

/// Returns the namespaces to watch, where `None` means all namespaces.
pub fn namespaces_to_watch(arguments: &Arguments) -> Vec<Option<String>> {
    if arguments.watch_namespaces.is_empty() {
        return vec![None];
    }
    let names = sorted_unique(arguments.watch_namespaces.iter().cloned());
    names.into_iter().map(Some).collect()
}

fn pod_index_keys(pod: &Pod) -> Vec<IndexKey> {
    let node = pod.spec.as_ref().and_then(|it| it.node_name.clone());
    let addresses = pod_ip_addresses(pod).into_iter().map(IndexKey::Address);
    addresses.chain(node.map(IndexKey::Node)).collect()
}
