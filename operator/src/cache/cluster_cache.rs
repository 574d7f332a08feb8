//! The watches that fill the index, and the stores of the objects that controllers reconcile.

use std::sync::Arc;

use crds::signer;
use crds::v1alpha1::{GetVpnGroup, GroupMember, Resources, SecurityAssociation};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{
    ConfigMap, LimitRange, Namespace, Pod, ResourceQuota, Service, ServiceAccount,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client};
use operator_core::cluster::{Object, ObjectKind, Options};
use operator_core::objects::decode::Decoded;
use operator_core::objects::labels;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_sharing::GroupKey;
use tokio::task::JoinSet;

use crate::cache::plugin_policies::PluginPolicyCache;
use crate::cache::shared_index::SharedIndex;
use crate::cli::{Arguments, FeatureToggle};
use crate::k8s::cluster_addresses::ClusterAddresses;
use crate::k8s::kube_requests::StaticResource;
use crate::k8s::watch_store::{self, SyncState, WatchStore, namespaced_api};

/// Number of pods in one response of the initial list. A parsed pod with its `managedFields` is many
/// times larger than a cached one, and a whole page is in memory at once.
const POD_PAGE_SIZE: u32 = 100;

/// Decisions read the `index`. The stores have whole objects, for the code that writes them.
#[derive(Clone)]
pub struct ClusterCache {
    pub index: SharedIndex,
    pub groups: WatchStore<GetVpnGroup>,
    pub associations: WatchStore<SecurityAssociation>,
    pub members: WatchStore<GroupMember>,
    /// Empty, because only the index keeps pods.
    pub(crate) pods: WatchStore<Pod>,
    /// The StatefulSets of key servers.
    pub stateful_sets: WatchStore<StatefulSet>,
    pub owned: OwnedObjectWatches,
    pub plugin_policies: PluginPolicyCache,
    /// All ResourceQuotas. The operator reads quotas and LimitRanges only to explain why a pod was
    /// rejected. Its readiness does not depend on these watches.
    pub quotas: WatchStore<ResourceQuota>,
    pub limit_ranges: WatchStore<LimitRange>,
    /// CertificateSigningRequests from gateways and VMs. Only the CSR signer uses this watch, so
    /// operator readiness does not wait for it.
    pub certificate_requests: WatchStore<CertificateSigningRequest>,
    /// Namespace metadata; `None` if the operator is limited to specific namespaces and therefore
    /// cannot read Namespaces.
    pub namespaces: Option<WatchStore<PartialObjectMeta<Namespace>>>,
    /// The watches that must have listed a namespace before it is reconciled.
    required: Arc<[SyncState]>,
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
        let managed = watcher::Config::default()
            .labels(&format!("app.kubernetes.io/managed-by={}", labels::FIELD_MANAGER));
        let for_signer =
            watcher::Config::default().fields(&format!("spec.signerName={}", signer::SIGNER));
        let addresses = ClusterAddresses::from_env();
        let index = SharedIndex::new(Options {
            namespace: arguments.namespace.clone(),
            watch_namespaces: arguments.watch_namespaces.clone(),
            sidecar_image: arguments.sidecar_image.clone(),
            has_webhook: arguments.webhook == FeatureToggle::Enabled,
            has_node_agents: arguments.node_agents == FeatureToggle::Enabled,
            coverage: arguments.coverage(),
            name_servers: addresses.name_servers,
            api_servers: addresses.api_servers,
        });
        let plugin_policies = PluginPolicyCache::new(client, &index);
        tasks.spawn(plugin_policies.clone().poll());

        let mut watches = IndexWatches { index: &index, tasks, required: Vec::new() };
        let groups =
            watches.start(ObjectKind::Group, &scopes, namespaced_api(client), Object::Group);
        let associations = watches.start(
            ObjectKind::Association,
            &scopes,
            namespaced_api(client),
            Object::Association,
        );
        let members =
            watches.start(ObjectKind::Member, &scopes, namespaced_api(client), Object::Member);
        let pods = watches.start(ObjectKind::Pod, &scopes, namespaced_api(client), Object::Pod);
        watches.start(ObjectKind::Service, &scopes, namespaced_api(client), Object::Service);
        watches.start(
            ObjectKind::EndpointSlice,
            &scopes,
            namespaced_api(client),
            Object::EndpointSlice,
        );
        watches.start(
            ObjectKind::NetworkPolicy,
            &scopes,
            namespaced_api(client),
            Object::NetworkPolicy,
        );
        watches.start(ObjectKind::Node, &[None], |_| Api::all(client.clone()), Object::Node);
        let namespaces = arguments.watch_namespaces.is_empty().then(|| {
            let wrap = |namespace: Box<PartialObjectMeta<_>>| {
                Object::Namespace(Box::new(namespace.metadata))
            };
            watches.start(ObjectKind::Namespace, &[None], |_| Api::all(client.clone()), wrap)
        });
        let mut required = watches.required;

        let group_scopes = match &arguments.group_namespaces[..] {
            [] => scopes.clone(),
            listed => sorted_unique(listed.iter().cloned().map(Some)),
        };
        let stateful_sets = watch_store::watch(client, &group_scopes, &managed, tasks);
        let owned = OwnedObjectWatches {
            config_maps: watch_store::watch(client, &scopes, &managed, tasks),
            services: watch_store::watch(client, &scopes, &managed, tasks),
            service_accounts: watch_store::watch(client, &scopes, &managed, tasks),
            disruption_budgets: watch_store::watch(client, &scopes, &managed, tasks),
            network_policies: watch_store::watch(client, &scopes, &managed, tasks),
        };
        required.extend([
            owned.config_maps.sync_state.clone(),
            owned.services.sync_state.clone(),
            owned.service_accounts.sync_state.clone(),
            owned.disruption_budgets.sync_state.clone(),
            owned.network_policies.sync_state.clone(),
        ]);
        Self {
            index,
            groups,
            associations,
            members,
            pods,
            stateful_sets,
            owned,
            plugin_policies,
            quotas: watch_store::watch(client, &scopes, &all, tasks),
            limit_ranges: watch_store::watch(client, &scopes, &all, tasks),
            certificate_requests: watch_store::watch_cluster_scoped(client, &for_signer, tasks),
            namespaces,
            required: required.into(),
        }
    }

    /// Returns whether every watch has completed its initial list in `namespace`. Until then, a
    /// cache miss does not prove that an object is absent.
    pub fn is_namespace_synced(&self, namespace: &str) -> bool {
        self.required.iter().all(|watch| watch.is_namespace_synced(namespace))
            && (self.stateful_sets.sync_state.is_namespace_synced(namespace)
                || !self.stateful_sets.covers(namespace))
    }

    /// Returns `None` if the operator cannot read Namespaces.
    pub(crate) fn namespace(&self, name: &str) -> Option<Arc<PartialObjectMeta<Namespace>>> {
        self.namespaces.as_ref()?.get_cluster_scoped(name)
    }

    pub(crate) fn is_namespace_terminating(&self, name: &str) -> bool {
        self.namespace(name)
            .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
    }

    /// Returns the group's GroupMembers that have `spec.host`.
    pub(crate) fn list_hosts(&self, group: &GetVpnGroup) -> Vec<Arc<GroupMember>> {
        let key = GroupKey::from_group(group);
        self.members.list(|member| {
            member.spec.host.is_some()
                && member.metadata.namespace == group.metadata.namespace
                && GroupKey::from_member(member) == key
        })
    }

    /// Returns an error message if the sidecar's `resources` violate a ResourceQuota or LimitRange
    /// in `namespace`.
    pub fn find_quota_conflict(&self, namespace: &str, resources: &Resources) -> Option<String> {
        let quotas = self.quotas.in_namespace(namespace);
        let ranges = self.limit_ranges.in_namespace(namespace);
        operator_core::pods::injection::find_quota_conflict(resources, &quotas, &ranges)
            .filter(|_| self.limit_ranges.sync_state.is_namespace_synced(namespace))
    }

    /// Waits until all watch caches have synced. Skips namespaces in which the operator lacks the
    /// RBAC `list` permission.
    pub async fn wait_until_synced(&self) {
        for watch in self.required.iter().chain([&self.stateful_sets.sync_state]) {
            watch.wait_until_synced().await;
        }
    }
}

struct IndexWatches<'a> {
    index: &'a SharedIndex,
    tasks: &'a mut JoinSet<()>,
    required: Vec<SyncState>,
}

impl IndexWatches<'_> {
    /// Starts the watches of one kind. Their store stays empty unless controllers write that kind.
    /// The index sees each event first, so it is never older than the store.
    fn start<K: StaticResource>(
        &mut self,
        kind: ObjectKind,
        scopes: &[Option<String>],
        api: impl Fn(Option<&str>) -> Api<Decoded<K>>,
        wrap: fn(Box<K>) -> Object,
    ) -> WatchStore<K> {
        use ObjectKind::{Association, Group, Member, Namespace, Pod};
        let is_stored = matches!(kind, Group | Association | Member | Namespace);
        let build_filter = |scope: Option<&str>| {
            let mut apply = self.index.follow(kind, scope, wrap);
            move |event| {
                apply(&event);
                match event {
                    Event::Apply(Decoded(Ok(_))) | Event::InitApply(Decoded(Ok(_)))
                        if !is_stored =>
                    {
                        None
                    }
                    event => Some(event),
                }
            }
        };
        let mut config = watcher::Config::default();
        if kind == Pod {
            config = config.page_size(POD_PAGE_SIZE);
        }
        let store = watch_store::watch_filtered(scopes, api, &config, build_filter, self.tasks);
        self.required.push(store.sync_state.clone());
        store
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
