//! The watch stores of all resource kinds that the operator caches.

use crds::signer;
use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Pod, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::Client;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher;
use operator_core::group_member::pods::addresses;
use operator_core::labels;
use operator_core::lists::distinct;
use tokio::task::JoinSet;

use crate::cli::Arguments;
use crate::watch_store::{self, Key, Objects};

/// The operator's view of the cluster: one watch store per resource kind.
#[derive(Clone)]
pub struct Stores {
    pub groups: Objects<GetVpnGroup>,
    pub associations: Objects<SecurityAssociation>,
    pub members: Objects<GroupMember>,
    /// Only the pods with the label [`labels::ROLE`], such as key servers and members.
    pub pods: Objects<Pod>,
    /// The StatefulSets of key servers.
    pub sets: Objects<StatefulSet>,
    pub owned: Owned,
    /// All Services, because members translate Service addresses themselves.
    pub services: Objects<Service>,
    pub slices: Objects<EndpointSlice>,
    /// All NetworkPolicies, which members enforce on the traffic inside ESP.
    pub network_policies: Objects<NetworkPolicy>,
    /// All Nodes, used to determine the source addresses of kubelet probes.
    pub nodes: Objects<Node>,
    /// CSRs for members outside of pods. Readiness does not wait for this watch, because nothing
    /// else depends on it.
    pub certificate_requests: Objects<CertificateSigningRequest>,
    /// Namespace metadata; `None` if the operator is limited to specific namespaces and therefore
    /// cannot read Namespaces.
    pub namespaces: Option<Objects<PartialObjectMeta<Namespace>>>,
}

/// Metadata of the objects that the operator applies, used to detect changes by other clients.
#[derive(Clone)]
pub struct Owned {
    /// The key server ConfigMaps and the enrolment ConfigMaps.
    pub config_maps: Objects<PartialObjectMeta<ConfigMap>>,
    pub services: Objects<PartialObjectMeta<Service>>,
    pub service_accounts: Objects<PartialObjectMeta<ServiceAccount>>,
    pub disruption_budgets: Objects<PartialObjectMeta<PodDisruptionBudget>>,
    pub network_policies: Objects<PartialObjectMeta<NetworkPolicy>>,
}

impl Stores {
    pub(crate) fn start(client: &Client, arguments: &Arguments, tasks: &mut JoinSet<()>) -> Self {
        let scopes = scopes(arguments);
        let all = watcher::Config::default();
        let managed = watcher::Config::default()
            .labels(&format!("app.kubernetes.io/managed-by={}", labels::MANAGER));
        let ours = watcher::Config::default().labels(labels::ROLE);
        let signed_by_us =
            watcher::Config::default().fields(&format!("spec.signerName={}", signer::SIGNER));
        Self {
            groups: watch_store::watch(client, &scopes, &all, tasks),
            associations: watch_store::watch(client, &scopes, &all, tasks),
            members: watch_store::watch(client, &scopes, &all, tasks),
            pods: watch_store::watch_indexed(client, &scopes, &ours, pod_keys, tasks),
            sets: watch_store::watch(client, &scopes, &managed, tasks),
            owned: Owned {
                config_maps: watch_store::watch(client, &scopes, &managed, tasks),
                services: watch_store::watch(client, &scopes, &managed, tasks),
                service_accounts: watch_store::watch(client, &scopes, &managed, tasks),
                disruption_budgets: watch_store::watch(client, &scopes, &managed, tasks),
                network_policies: watch_store::watch(client, &scopes, &managed, tasks),
            },
            services: watch_store::watch(client, &scopes, &all, tasks),
            slices: watch_store::watch(client, &scopes, &all, tasks),
            network_policies: watch_store::watch(client, &scopes, &all, tasks),
            nodes: watch_store::watch_global(client, &all, tasks),
            certificate_requests: watch_store::watch_global(client, &signed_by_us, tasks),
            namespaces: arguments
                .watch_namespaces
                .is_empty()
                .then(|| watch_store::watch_global(client, &all, tasks)),
        }
    }

    /// Returns whether all kinds were listed successfully in `namespace`. If not, an object that is
    /// missing from the cache may still exist.
    pub fn knows(&self, namespace: &str) -> bool {
        self.groups.knows(namespace)
            && self.associations.knows(namespace)
            && self.members.knows(namespace)
            && self.pods.knows(namespace)
            && self.sets.knows(namespace)
            && self.services.knows(namespace)
            && self.slices.knows(namespace)
            && self.network_policies.knows(namespace)
            && self.owned.config_maps.knows(namespace)
            && self.owned.services.knows(namespace)
            && self.owned.service_accounts.knows(namespace)
            && self.owned.disruption_budgets.knows(namespace)
            && self.owned.network_policies.knows(namespace)
    }

    /// Waits for the initial list of each kind, except in namespaces that the operator is not
    /// allowed to list.
    pub async fn ready(&self) {
        self.groups.ready().await;
        self.associations.ready().await;
        self.members.ready().await;
        self.pods.ready().await;
        self.sets.ready().await;
        self.services.ready().await;
        self.slices.ready().await;
        self.network_policies.ready().await;
        self.nodes.ready().await;
        self.owned.config_maps.ready().await;
        self.owned.services.ready().await;
        self.owned.service_accounts.ready().await;
        self.owned.disruption_budgets.ready().await;
        self.owned.network_policies.ready().await;
        if let Some(namespaces) = &self.namespaces {
            namespaces.ready().await;
        }
    }
}

/// Returns the namespaces to watch, where `None` means all namespaces.
pub fn scopes(arguments: &Arguments) -> Vec<Option<String>> {
    if arguments.watch_namespaces.is_empty() {
        return vec![None];
    }
    let names = distinct(arguments.watch_namespaces.iter().cloned());
    names.into_iter().map(Some).collect()
}

fn pod_keys(pod: &Pod) -> Vec<Key> {
    let node = pod.spec.as_ref().and_then(|it| it.node_name.clone());
    let addresses = addresses(pod).into_iter().map(Key::Address);
    addresses.chain(node.map(Key::Node)).collect()
}
