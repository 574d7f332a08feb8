//! Reads the index, and records what was read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, PoisonError};

use crds::enrolment::MemberReport;
use crds::feed::FORMER_MEMBER_TIMEOUT;
use crds::member_config::network_policies::Allowed;
use crds::v1alpha1::{GetVpnGroup, GroupMember, LinkStatus};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::address_rules::ListKey;
use super::reads::{Key, Reads, Selection};
use super::reports::ReportSource;
use super::settings::ValidatedNamespace;
use super::{Index, NamespaceIndex, NamespaceLifetime};
use crate::cluster::{Now, Options};
use crate::feed::{VacantAddress, is_node_ready};
use crate::link::{self, site_state::Contact};
use crate::migration::plugin_policies::PluginPolicies;
use crate::objects::labels::{self, Labels};
use crate::pods::namespace_protection::coverage::AdmissionScan;
use crate::pods::services::{DnatCandidateService, SERVICE_NAME_LABEL};
use crate::resources::group_sharing::GroupKey;
use crate::traffic::edges::Owner;
use crate::workload::{Identity, Workload};

/// The index at one moment.
pub struct View<'a> {
    index: &'a Index,
    pub now: Now,
    reads: RefCell<Reads>,
}

impl<'a> View<'a> {
    pub(super) fn new(index: &'a Index, now: Now) -> Self {
        Self { index, now, reads: RefCell::default() }
    }

    pub fn into_reads(self) -> Reads {
        self.reads.into_inner().compact()
    }

    fn read(&self, key: Key<'_>) {
        self.index.counters.record_read(key, &mut self.reads.borrow_mut());
    }

    fn objects(&self, namespace: &str) -> &'a NamespaceIndex {
        static EMPTY: LazyLock<NamespaceIndex> = LazyLock::new(NamespaceIndex::default);
        self.index.namespaces.get(namespace).unwrap_or(&EMPTY)
    }

    pub fn options(&self) -> &'a Options {
        &self.index.options
    }

    /// Returns whether every watch has listed `namespace`. Until then, an object that the index
    /// lacks may exist.
    pub fn is_listed(&self, namespace: &str) -> bool {
        self.read(Key::Listed);
        self.index.is_listed(namespace)
    }

    /// Returns the namespaces that have any object.
    pub fn namespace_names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.read(Key::NamespaceNames);
        self.index.namespaces.keys().map(String::as_str)
    }

    /// Returns `None` if the operator has not seen the Namespace object, or cannot read it.
    pub fn namespace_labels(&self, name: &str) -> Option<&'a Labels> {
        self.read(Key::Namespace(name));
        self.index.namespace_labels.get(name).map(AsRef::as_ref)
    }

    pub fn namespace_lifetime(&self, name: &str) -> Option<&'a NamespaceLifetime> {
        self.read(Key::NamespaceLifetime(name));
        self.index.namespace_lifetimes.get(name).map(AsRef::as_ref)
    }

    /// Like [`Self::namespace_labels`], but falls back to `kubernetes.io/metadata.name`.
    pub fn known_labels(&self, namespace: &str) -> Arc<Labels> {
        self.read(Key::Namespace(namespace));
        self.index.labels_of(namespace)
    }

    /// Returns every watched namespace with its [`Self::known_labels`].
    pub fn watched_namespaces(&self) -> BTreeMap<&'a str, Arc<Labels>> {
        self.read(Key::AllNamespaces);
        let names = self.index.namespace_labels.keys().chain(&self.options().watch_namespaces);
        names.map(|name| (name.as_str(), self.index.labels_of(name))).collect()
    }

    /// Returns whether `unprotect --now` has released the namespace.
    pub fn is_released(&self, namespace: &str) -> bool {
        let labels = self.namespace_labels(namespace);
        labels.is_some_and(|labels| labels.contains_key(crds::pod::RELEASED_LABEL))
    }

    pub fn settings(&self, namespace: &str) -> &'a Arc<ValidatedNamespace> {
        self.read(Key::Settings(namespace));
        self.objects(namespace).settings()
    }

    /// Returns the group while it is in effect.
    pub fn group(&self, key: GroupKey<'_>) -> Option<&'a GetVpnGroup> {
        self.read(Key::Settings(key.namespace));
        let mut groups = self.objects(key.namespace).resources.groups.iter();
        groups.find(|group| GroupKey::from_group(group) == key).map(AsRef::as_ref)
    }

    /// Returns whether the group has seen pods of `namespace` encrypt, or `None` if it has no such
    /// record, as before its first status.
    pub fn has_encrypted(&self, key: GroupKey<'_>, namespace: &str) -> Option<bool> {
        self.read(Key::Admissions(key.namespace, key.name));
        let Some(group) = self.objects(key.namespace).groups.get(key.name) else {
            return Some(false);
        };
        let mut admissions = group.admissions.iter().flatten();
        group.has_record.then(|| admissions.any(|entry| entry.namespace == namespace))
    }

    /// Returns whether the group's `status.admissions` has any entry.
    pub fn has_admissions(&self, key: GroupKey<'_>) -> bool {
        self.read(Key::Admissions(key.namespace, key.name));
        let group = self.objects(key.namespace).groups.get(key.name);
        group.is_some_and(|group| group.admissions.iter().flatten().next().is_some())
    }

    /// Returns whether the group's `status.admissions` has an entry for `member`.
    pub fn is_recorded(&self, key: GroupKey<'_>, member: &GroupMember) -> bool {
        self.read(Key::Admissions(key.namespace, key.name));
        let group = self.objects(key.namespace).groups.get(key.name);
        let mut entries = group.into_iter().flat_map(|group| &group.admissions).flatten();
        entries.any(|entry| {
            Some(&entry.namespace) == member.metadata.namespace.as_ref()
                && Some(&entry.group_member) == member.metadata.name.as_ref()
        })
    }

    /// Returns the namespaces that have a GroupMember for the group, each with its labels if the
    /// group allows it.
    pub fn referring_namespaces(
        &self,
        key: GroupKey<'_>,
    ) -> impl Iterator<Item = (&'a str, Option<&'a Arc<Labels>>)> + use<'a> {
        self.read(Key::Participants(key.namespace, key.name));
        let found = self.index.participants.get(&(key.namespace.to_owned(), key.name.to_owned()));
        found.into_iter().flatten().map(|(name, labels)| (name.as_str(), labels.as_ref()))
    }

    /// Returns a namespace's GroupMembers with their conditions, including those being deleted.
    pub fn members(&self, namespace: &str) -> impl Iterator<Item = &'a Arc<GroupMember>> + use<'a> {
        self.read(Key::Members(namespace));
        self.objects(namespace).members.values().map(|member| &member.object)
    }

    /// Returns the hosts of the GroupMembers in `namespace`, including those being deleted.
    pub fn hosts(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a GroupMember, &'a Arc<Workload>)> + use<'a> {
        self.read(Key::AllHosts);
        self.read(Key::Settings(namespace));
        let members = &self.objects(namespace).members;
        let from = (namespace.to_owned(), String::new());
        let hosts = self.index.hosts.range(from.clone()..);
        hosts
            .take_while(move |((other, _), _)| *other == from.0)
            .filter_map(|((_, name), host)| Some((&*members.get(name)?.settings, host)))
    }

    /// Returns pods, sorted by namespace and name unless they are selected by node or address.
    pub fn pods(&self, selection: Selection<'_>) -> Vec<&'a Arc<Workload>> {
        self.read(Key::Workloads(selection));
        self.select(selection)
    }

    /// Like [`Self::pods`], for a decision that does not depend on their status.
    pub fn identities(&self, selection: Selection<'_>) -> Vec<&'a Identity> {
        self.read(Key::Identities(selection));
        self.select(selection).into_iter().map(|pod| &pod.identity).collect()
    }

    /// Returns a namespace's pods without recording the read, for what a periodic update covers.
    pub fn peek_pods(&self, namespace: &str) -> impl Iterator<Item = &'a Arc<Workload>> + use<'a> {
        self.objects(namespace).pods.values()
    }

    pub fn is_on_ready_node(&self, pod: &Identity) -> bool {
        let node = pod.node.as_ref().and_then(|name| self.node(name));
        node.is_some_and(is_node_ready)
    }

    pub fn pod(&self, namespace: &str, name: &str) -> Option<&'a Arc<Workload>> {
        self.pods(Selection::Name(namespace, name)).pop()
    }

    fn select(&self, selection: Selection<'_>) -> Vec<&'a Arc<Workload>> {
        let index = self.index;
        let in_namespace = |name| self.objects(name).pods.values();
        match selection {
            Selection::All => {
                index.namespaces.values().flat_map(|objects| objects.pods.values()).collect()
            }
            Selection::Namespace(name) => in_namespace(name).collect(),
            Selection::Name(namespace, name) => {
                Vec::from_iter(self.objects(namespace).pods.get(name))
            }
            Selection::Role(namespace, role) => {
                in_namespace(namespace).filter(|pod| pod.role() == Some(role)).collect()
            }
            Selection::Label(namespace, key, value) => in_namespace(namespace)
                .filter(|pod| pod.labels.get(key).is_some_and(|found| found == value))
                .collect(),
            Selection::GroupMember(namespace, name) => {
                let all = &self.settings(namespace).catalog().members;
                let is_named =
                    |member: &&GroupMember| member.metadata.name.as_deref() == Some(name);
                in_namespace(namespace)
                    .filter(|pod| pod.group_members(all).iter().any(is_named))
                    .collect()
            }
            Selection::Node(name) => index.pods.by_node.get(name).into_iter().flatten().collect(),
            Selection::Address(address) => {
                index.pods.by_address.get(&address).into_iter().flatten().collect()
            }
        }
    }

    /// Returns nothing with `watchNamespaces`, because an unwatched pod may hold any address.
    pub fn vacant_addresses(&self) -> Vec<VacantAddress> {
        self.read(Key::Workloads(Selection::All));
        let is_complete = self.options().watch_namespaces.is_empty();
        self.index
            .pods
            .vacant
            .values()
            .filter(|vacant| is_complete && self.now.instant < vacant.since + FORMER_MEMBER_TIMEOUT)
            .cloned()
            .collect()
    }

    /// Returns what has an address, or last had it. The result is only for traffic that has
    /// already passed, so this records no read.
    pub fn find_owner(&self, address: IpAddr) -> Option<Owner<'a>> {
        let index = self.index;
        let pods = index.pods.by_address.get(&address).into_iter().flatten();
        let pod = pods.filter(|pod| pod.holds_addresses()).max_by_key(|pod| pod.started_at);
        let former = || {
            let vacant = index.pods.vacant.get(&address)?;
            (self.now.instant < vacant.since + FORMER_MEMBER_TIMEOUT).then_some(&vacant.last_owner)
        };
        let has_address = |host: &&Arc<Workload>| host.addresses.contains(&address);
        let has_network =
            |host: &&Arc<Workload>| host.networks.iter().any(|network| network.contains(&address));
        if let Some(workload) = pod.or_else(|| index.hosts.values().find(has_address)) {
            Some(Owner::Workload(workload))
        } else if let Some(service) = index.cluster_ips.get(&address) {
            Some(Owner::Service(service))
        } else if index.node_addresses.contains_key(&address) {
            Some(Owner::Node)
        } else {
            let workload = former().or_else(|| index.hosts.values().find(has_network))?;
            Some(Owner::Workload(workload))
        }
    }

    /// Returns the latest report of the member with `uid`, unless it has expired.
    pub fn report(&self, uid: &str) -> Option<&'a MemberReport> {
        self.read(Key::Report(uid));
        Some(self.index.reports.get(uid, self.now.instant)?.0)
    }

    /// Returns the last Unix time at which the member with `uid` had failed open.
    pub fn last_exposure(&self, uid: &str) -> Option<i64> {
        if self.report(uid).is_some_and(super::reports::is_exposed) {
            return Some(self.now.seconds());
        }
        let until = self.index.reports.exposed_until.get(uid)?;
        let age = self.now.instant.saturating_duration_since(*until);
        Some(self.now.seconds() - age.as_secs().cast_signed())
    }

    /// Returns the member's report if it is current and says that the member is not ready.
    pub fn current_failure(&self, uid: &str) -> Option<&'a MemberReport> {
        self.read(Key::Report(uid));
        let (report, source) = self.index.reports.get(uid, self.now.instant)?;
        let has_failed = report.groups.iter().any(|group| !group.registered);
        (source == ReportSource::Feed && has_failed).then_some(report)
    }

    pub fn services(&self, namespace: &str) -> Vec<&'a Service> {
        self.read(Key::Services(namespace));
        self.objects(namespace).services.values().map(AsRef::as_ref).collect()
    }

    pub fn endpoint_slices(&self, namespace: &str) -> Vec<&'a EndpointSlice> {
        self.read(Key::EndpointSlices(namespace));
        self.objects(namespace).slices.values().map(AsRef::as_ref).collect()
    }

    /// Returns a Service and its EndpointSlices.
    pub fn service(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<(&'a Service, Vec<&'a EndpointSlice>)> {
        self.read(Key::Service(namespace, name));
        let objects = self.objects(namespace);
        let slices = objects
            .slices
            .values()
            .map(AsRef::as_ref)
            .filter(|slice| labels::get(&slice.metadata, SERVICE_NAME_LABEL) == Some(name));
        Some((objects.services.get(name)?, slices.collect()))
    }

    /// Calls `find` unless its last result for `namespace` still holds. Every member of an early
    /// release needs that result for its configuration.
    pub(in crate::cluster) fn cached_dnat_candidates(
        &self,
        namespace: &str,
        find: impl FnOnce(&View<'_>) -> Vec<DnatCandidateService>,
    ) -> Arc<[DnatCandidateService]> {
        let Some(objects) = self.index.namespaces.get(namespace) else {
            return find(self).into();
        };
        let mut cached = objects.dnat_candidates.lock().unwrap_or_else(PoisonError::into_inner);
        cached.take_if(|(reads, _)| self.index.has_changed(reads));
        let (reads, found) = cached.get_or_insert_with(|| {
            let view = self.index.view(self.now);
            let found = find(&view);
            (view.into_reads(), found.into())
        });
        self.reads.borrow_mut().extend(reads);
        Arc::clone(found)
    }

    /// Calls `resolve` unless its last result for `key` still holds.
    pub(in crate::cluster) fn cached_address_rules(
        &self,
        key: ListKey,
        resolve: impl FnOnce(&View<'_>) -> Vec<Allowed>,
    ) -> Arc<[Allowed]> {
        let mut cache = self.index.address_rules.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((reads, rules)) = cache.get(&key)
            && !self.index.has_changed(reads)
        {
            self.reads.borrow_mut().extend(reads);
            return Arc::clone(rules);
        }
        let view = self.index.view(self.now);
        let rules = Arc::from(resolve(&view));
        let reads = view.into_reads();
        self.reads.borrow_mut().extend(&reads);
        cache.insert(key, reads, Arc::clone(&rules));
        rules
    }

    pub fn service_networks(&self) -> &'a BTreeSet<IpNet> {
        self.read(Key::ServiceNetworks);
        &self.index.service_networks
    }

    pub fn network_policies(&self, namespace: &str) -> Vec<&'a NetworkPolicy> {
        self.read(Key::NetworkPolicies(namespace));
        self.objects(namespace).network_policies.values().map(AsRef::as_ref).collect()
    }

    /// Returns `None` until this replica has tried to reach the link's other site.
    pub fn contact(&self, link: &LinkStatus) -> Option<&'a Contact> {
        let name = link::group_name(link);
        self.read(Key::Contact(&name));
        self.index.contacts.get(&name).map(AsRef::as_ref)
    }

    /// Returns the status of a link with the lists that [`Self::group`] leaves out.
    pub fn whole_link(&self, key: GroupKey<'_>, site: &str) -> Option<&'a LinkStatus> {
        self.read(Key::Links(key.namespace, key.name));
        let group = self.objects(key.namespace).groups.get(key.name)?;
        group.links.iter().find(|status| status.link.name == site)
    }

    /// Returns `None` before the first scan.
    pub fn plugin_policies(&self) -> Option<&'a PluginPolicies> {
        self.read(Key::PluginPolicies);
        self.index.plugin_policies.as_deref()
    }

    /// Returns `None` before the leader's first scan.
    pub fn admission(&self) -> Option<&'a AdmissionScan> {
        self.read(Key::Admission);
        self.index.admission.as_ref()
    }

    pub fn node(&self, name: &str) -> Option<&'a Node> {
        self.read(Key::Node(name));
        self.index.nodes.get(name).map(AsRef::as_ref)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &'a Node> + use<'a> {
        self.read(Key::AllNodes);
        self.index.nodes.values().map(AsRef::as_ref)
    }
}
