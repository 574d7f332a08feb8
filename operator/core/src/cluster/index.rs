//! Everything that the operator knows about the cluster, and how watch events change it.

mod address_rules;
mod normalize;
mod pods;
mod reads;
mod reports;
mod resources;
mod settings;
mod view;
mod waiters;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::{Now, Options};
use crate::link::site_state::Contact;
use crate::migration::plugin_policies::PluginPolicies;
use crate::objects::labels::{self, Labels};
use crate::pods::namespace_protection::coverage::AdmissionScan;
use crate::pods::node_context::node_source_addresses;
use crate::pods::services::{DnatCandidateService, SERVICE_NAME_LABEL, cluster_ips_of_service};
use crate::workload::Workload;
use address_rules::AddressRules;
use pods::PodIndexes;
use reads::{Counters, Key};
use reports::Reports;
use resources::{Participants, StoredGroup, StoredMember};

pub use reads::{Reads, Selection};
pub use reports::ReportSource;
pub use settings::{NamespaceResources, ValidatedNamespace, ValidationResults};
pub use view::View;
pub use waiters::Waiters;

/// An object that a watch has received.
#[derive(Clone, Debug)]
pub enum Object {
    Pod(Box<Pod>),
    Node(Box<Node>),
    Namespace(Box<ObjectMeta>),
    Group(Box<GetVpnGroup>),
    Association(Box<SecurityAssociation>),
    Member(Box<GroupMember>),
    Service(Box<Service>),
    EndpointSlice(Box<EndpointSlice>),
    NetworkPolicy(Box<NetworkPolicy>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    Pod,
    Node,
    Namespace,
    Group,
    Association,
    Member,
    Service,
    EndpointSlice,
    NetworkPolicy,
}

impl ObjectKind {
    pub const ALL: [Self; 9] = [
        Self::Pod,
        Self::Node,
        Self::Namespace,
        Self::Group,
        Self::Association,
        Self::Member,
        Self::Service,
        Self::EndpointSlice,
        Self::NetworkPolicy,
    ];
}

impl Object {
    /// Returns the kind, the namespace and the name. Nodes and Namespaces have an empty namespace.
    pub fn key(&self) -> (ObjectKind, String, String) {
        let (kind, metadata) = match self {
            Self::Pod(pod) => (ObjectKind::Pod, &pod.metadata),
            Self::Node(node) => (ObjectKind::Node, &node.metadata),
            Self::Namespace(metadata) => (ObjectKind::Namespace, &**metadata),
            Self::Group(group) => (ObjectKind::Group, &group.metadata),
            Self::Association(association) => (ObjectKind::Association, &association.metadata),
            Self::Member(member) => (ObjectKind::Member, &member.metadata),
            Self::Service(service) => (ObjectKind::Service, &service.metadata),
            Self::EndpointSlice(slice) => (ObjectKind::EndpointSlice, &slice.metadata),
            Self::NetworkPolicy(policy) => (ObjectKind::NetworkPolicy, &policy.metadata),
        };
        let namespace = metadata.namespace.clone().unwrap_or_default();
        (kind, namespace, metadata.name.clone().unwrap_or_default())
    }
}

#[derive(Debug, PartialEq)]
pub struct NamespaceLifetime {
    pub created: Option<Time>,
    pub is_terminating: bool,
}

type ByName<T> = BTreeMap<String, T>;

pub struct Index {
    options: Options,
    counters: Counters,
    /// The watches that have finished their first list, each with its namespace if it has one.
    listed: BTreeSet<(ObjectKind, Option<String>)>,
    namespaces: ByName<NamespaceIndex>,
    /// The labels of each Namespace object.
    namespace_labels: ByName<Arc<Labels>>,
    namespace_lifetimes: ByName<Arc<NamespaceLifetime>>,
    nodes: ByName<Arc<Node>>,
    pods: PodIndexes,
    /// By the group's namespace and name.
    participants: BTreeMap<(String, String), Participants>,
    /// By the namespace and name of their GroupMember.
    hosts: BTreeMap<(String, String), Arc<Workload>>,
    node_addresses: BTreeMap<IpAddr, Arc<Node>>,
    cluster_ips: BTreeMap<IpAddr, Arc<Service>>,
    reports: Reports,
    plugin_policies: Option<Arc<PluginPolicies>>,
    /// Only the leader has it.
    admission: Option<AdmissionScan>,
    service_networks: BTreeSet<IpNet>,
    /// By the name of a link's group. Only the leader has any.
    contacts: ByName<Arc<Contact>>,
    address_rules: Mutex<AddressRules>,
}

#[derive(Default)]
struct NamespaceIndex {
    pods: ByName<Arc<Workload>>,
    groups: ByName<StoredGroup>,
    associations: ByName<Arc<SecurityAssociation>>,
    members: ByName<StoredMember>,
    services: ByName<Arc<Service>>,
    slices: ByName<Arc<EndpointSlice>>,
    network_policies: ByName<Arc<NetworkPolicy>>,
    resources: NamespaceResources,
    /// The validation of `resources`, once a decision has needed it.
    validated: OnceLock<Arc<ValidatedNamespace>>,
    dnat_candidates: Mutex<Option<(Reads, Arc<[DnatCandidateService]>)>>,
}

impl NamespaceIndex {
    fn settings(&self) -> &Arc<ValidatedNamespace> {
        self.validated
            .get_or_init(|| Arc::new(ValidatedNamespace::from_resources(self.resources.clone())))
    }

    fn names(&self, kind: ObjectKind) -> Vec<&String> {
        match kind {
            ObjectKind::Pod => self.pods.keys().collect(),
            ObjectKind::Group => self.groups.keys().collect(),
            ObjectKind::Association => self.associations.keys().collect(),
            ObjectKind::Member => self.members.keys().collect(),
            ObjectKind::Service => self.services.keys().collect(),
            ObjectKind::EndpointSlice => self.slices.keys().collect(),
            ObjectKind::NetworkPolicy => self.network_policies.keys().collect(),
            ObjectKind::Node | ObjectKind::Namespace => Vec::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.pods.is_empty()
            && self.resources.admissions.is_empty()
            && ObjectKind::ALL.into_iter().all(|kind| self.names(kind).is_empty())
    }
}

/// Stores or removes a value, unless it is equal to the old one. Returns both.
#[expect(clippy::type_complexity)]
fn replace<T: PartialEq>(
    map: &mut ByName<Arc<T>>,
    name: &str,
    new: Option<T>,
) -> Option<(Option<Arc<T>>, Option<Arc<T>>)> {
    if map.get(name).map(AsRef::as_ref) == new.as_ref() {
        return None;
    }
    let new = new.map(Arc::new);
    let old = match &new {
        Some(new) => map.insert(name.to_owned(), Arc::clone(new)),
        None => map.remove(name),
    };
    Some((old, new))
}

/// Updates an index of addresses. Another object may already have taken an address of `old`.
fn replace_addresses<T>(
    index: &mut BTreeMap<IpAddr, Arc<T>>,
    (old, new): (Option<Arc<T>>, Option<Arc<T>>),
    addresses: impl Fn(&T) -> Vec<IpAddr>,
) {
    if let Some(old) = old {
        for address in addresses(&old) {
            if index.get(&address).is_some_and(|owner| Arc::ptr_eq(owner, &old)) {
                index.remove(&address);
            }
        }
    }
    if let Some(new) = new {
        index.extend(addresses(&new).into_iter().map(|address| (address, Arc::clone(&new))));
    }
}

impl Index {
    pub fn new(options: Options) -> Self {
        Self {
            options,
            counters: Counters::new(),
            listed: BTreeSet::new(),
            namespaces: ByName::new(),
            namespace_labels: ByName::new(),
            namespace_lifetimes: ByName::new(),
            nodes: ByName::new(),
            pods: PodIndexes::default(),
            participants: BTreeMap::new(),
            hosts: BTreeMap::new(),
            node_addresses: BTreeMap::new(),
            cluster_ips: BTreeMap::new(),
            reports: Reports::default(),
            plugin_policies: None,
            admission: None,
            service_networks: BTreeSet::new(),
            contacts: ByName::new(),
            address_rules: Mutex::default(),
        }
    }

    pub fn view(&self, now: Now) -> View<'_> {
        View::new(self, now)
    }

    /// Returns a number that grows with every change.
    pub fn revision(&self) -> u64 {
        self.counters.total
    }

    /// Returns whether a decision that had these `reads` must be repeated.
    pub fn has_changed(&self, reads: &Reads) -> bool {
        self.counters.has_changed(reads)
    }

    /// Adds or replaces an object.
    pub fn apply(&mut self, object: Object, now: Instant) {
        let (_, namespace, name) = &object.key();
        match object {
            Object::Pod(pod) => self.set_pod(namespace, name, Some(Workload::from_pod(*pod)), now),
            Object::Node(node) => self.set_node(name, Some(normalize::node(*node))),
            Object::Namespace(metadata) => self.set_namespace(name, Some(*metadata)),
            Object::Group(group) => self.set_group(namespace, name, Some(*group)),
            Object::Association(new) => self.set_association(namespace, name, Some(*new)),
            Object::Member(member) => self.set_member(namespace, name, Some(*member)),
            Object::Service(service) => self.set_service(namespace, name, Some(*service)),
            Object::EndpointSlice(slice) => self.set_slice(namespace, name, Some(*slice)),
            Object::NetworkPolicy(policy) => {
                self.set_network_policy(namespace, name, Some(*policy))
            }
        }
    }

    pub fn delete(&mut self, kind: ObjectKind, namespace: &str, name: &str, now: Instant) {
        match kind {
            ObjectKind::Pod => self.set_pod(namespace, name, None, now),
            ObjectKind::Node => self.set_node(name, None),
            ObjectKind::Namespace => self.set_namespace(name, None),
            ObjectKind::Group => self.set_group(namespace, name, None),
            ObjectKind::Association => self.set_association(namespace, name, None),
            ObjectKind::Member => self.set_member(namespace, name, None),
            ObjectKind::Service => self.set_service(namespace, name, None),
            ObjectKind::EndpointSlice => self.set_slice(namespace, name, None),
            ObjectKind::NetworkPolicy => self.set_network_policy(namespace, name, None),
        }
        self.remove_if_empty(namespace);
    }

    /// Ends a list of one kind, in one namespace or in all. The caller has applied the objects, and
    /// `listed` has their namespaces and names. All others were deleted.
    pub fn finish_list(
        &mut self,
        kind: ObjectKind,
        scope: Option<&str>,
        listed: &BTreeSet<(String, String)>,
        now: Instant,
    ) {
        let cluster_scoped = |name: &String| (String::new(), name.clone());
        let known: Vec<_> = match kind {
            ObjectKind::Node => self.nodes.keys().map(cluster_scoped).collect(),
            ObjectKind::Namespace => self.namespace_labels.keys().map(cluster_scoped).collect(),
            _ => self
                .namespaces
                .iter()
                .filter(|(namespace, _)| scope.is_none_or(|scope| scope == *namespace))
                .flat_map(|(namespace, objects)| {
                    let names = objects.names(kind).into_iter();
                    names.map(|name| (namespace.clone(), name.clone()))
                })
                .collect(),
        };
        for (namespace, name) in known.iter().filter(|key| !listed.contains(key)) {
            self.delete(kind, namespace, name, now);
        }
        if self.listed.insert((kind, scope.map(str::to_owned))) {
            self.counters.record_change(Key::Listed);
            self.refresh_all_resources();
        }
    }

    pub fn set_plugin_policies(&mut self, policies: PluginPolicies) {
        if self.plugin_policies.as_deref() != Some(&policies) {
            self.plugin_policies = Some(Arc::new(policies));
            self.counters.record_change(Key::PluginPolicies);
        }
    }

    pub fn set_admission(&mut self, scan: AdmissionScan) {
        if self.admission.as_ref() != Some(&scan) {
            self.admission = Some(scan);
            self.counters.record_change(Key::Admission);
        }
    }

    pub fn set_service_networks(&mut self, networks: BTreeSet<IpNet>) {
        if std::mem::replace(&mut self.service_networks, networks) != self.service_networks {
            self.counters.record_change(Key::ServiceNetworks);
        }
    }

    /// `link` is the name of the link's group.
    pub fn set_contact(&mut self, link: &str, contact: Option<Contact>) {
        if replace(&mut self.contacts, link, contact).is_some() {
            self.counters.record_change(Key::Contact(link));
        }
    }

    fn is_listed(&self, namespace: &str) -> bool {
        let is_limited = !self.options.watch_namespaces.is_empty();
        ObjectKind::ALL.into_iter().all(|kind| {
            self.listed.contains(&(kind, None))
                || (is_limited && kind == ObjectKind::Namespace)
                || self.listed.contains(&(kind, Some(namespace.to_owned())))
        })
    }

    fn namespace_mut(&mut self, name: &str) -> &mut NamespaceIndex {
        if !self.namespaces.contains_key(name) {
            self.counters.record_change(Key::NamespaceNames);
        }
        self.namespaces.entry(name.to_owned()).or_default()
    }

    fn remove_if_empty(&mut self, name: &str) {
        if self.namespaces.get(name).is_some_and(NamespaceIndex::is_empty) {
            self.namespaces.remove(name);
            self.counters.record_change(Key::NamespaceNames);
        }
    }

    fn set_pod(&mut self, namespace: &str, name: &str, mut new: Option<Workload>, now: Instant) {
        if let Some(new) = &mut new {
            self.pods.share_labels(new);
        }
        let Some((old, new)) = replace(&mut self.namespace_mut(namespace).pods, name, new) else {
            return;
        };
        self.pods.replace(old.as_ref(), new.as_ref(), now);
        let settings = Arc::clone(self.namespace_mut(namespace).settings());
        let is_same_identity =
            old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| old.identity == new.identity);
        for pod in old.iter().chain(&new) {
            let mut selections = vec![
                Selection::All,
                Selection::Namespace(namespace),
                Selection::Name(namespace, name),
            ];
            selections.extend(pod.role().map(|role| Selection::Role(namespace, role)));
            selections.extend(
                pod.labels.iter().map(|(key, value)| Selection::Label(namespace, key, value)),
            );
            selections.extend(pod.node.as_deref().map(Selection::Node));
            selections.extend(pod.addresses.iter().copied().map(Selection::Address));
            let members = pod.group_members(&settings.catalog().members).into_iter();
            let names = members.filter_map(|member| member.metadata.name.as_deref());
            selections.extend(names.map(|name| Selection::GroupMember(namespace, name)));
            for selection in selections {
                self.counters.record_change(Key::Workloads(selection));
                if !is_same_identity {
                    self.counters.record_change(Key::Identities(selection));
                }
            }
        }
    }

    fn set_node(&mut self, name: &str, new: Option<Node>) {
        if let Some(change) = replace(&mut self.nodes, name, new) {
            replace_addresses(&mut self.node_addresses, change, |node| {
                node_source_addresses(node, &|_| false)
            });
            self.counters.record_change(Key::Node(name));
            self.counters.record_change(Key::AllNodes);
        }
    }

    fn set_namespace(&mut self, namespace: &str, new: Option<ObjectMeta>) {
        let lifetime = new.as_ref().map(|metadata| NamespaceLifetime {
            created: metadata.creation_timestamp.clone(),
            is_terminating: metadata.deletion_timestamp.is_some(),
        });
        if replace(&mut self.namespace_lifetimes, namespace, lifetime).is_some() {
            self.counters.record_change(Key::NamespaceLifetime(namespace));
        }
        let labels = new.map(|metadata| metadata.labels.unwrap_or_default());
        if replace(&mut self.namespace_labels, namespace, labels).is_some() {
            self.counters.record_change(Key::Namespace(namespace));
            self.counters.record_change(Key::AllNamespaces);
            self.refresh_resources(namespace);
        }
    }

    fn set_service(&mut self, namespace: &str, name: &str, new: Option<Service>) {
        if let Some(change) = replace(&mut self.namespace_mut(namespace).services, name, new) {
            replace_addresses(&mut self.cluster_ips, change, cluster_ips_of_service);
            self.counters.record_change(Key::Services(namespace));
            self.counters.record_change(Key::Service(namespace, name));
        }
    }

    fn set_slice(&mut self, namespace: &str, name: &str, new: Option<EndpointSlice>) {
        if let Some((old, new)) = replace(&mut self.namespace_mut(namespace).slices, name, new) {
            self.counters.record_change(Key::EndpointSlices(namespace));
            for slice in old.iter().chain(&new) {
                let service = labels::get(&slice.metadata, SERVICE_NAME_LABEL).unwrap_or_default();
                self.counters.record_change(Key::Service(namespace, service));
            }
        }
    }

    fn set_network_policy(&mut self, namespace: &str, name: &str, new: Option<NetworkPolicy>) {
        if replace(&mut self.namespace_mut(namespace).network_policies, name, new).is_some() {
            self.counters.record_change(Key::NetworkPolicies(namespace));
        }
    }
}
