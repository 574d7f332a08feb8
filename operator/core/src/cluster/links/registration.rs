//! Records who may register for a link, and with which key servers.

use crds::v1alpha1::{LinkKeyServers, LinkMembers, LinkStatus};
use kube::ResourceExt;

use super::Planner;
use crate::cluster::groups;
use crate::cluster::index::Selection;
use crate::link::{self, site_state::SiteState};
use crate::objects::{fingerprint, labels};
use crate::pods::member_configuration::key_server_identity;
use crate::resources::group_sharing::GroupKey;

impl Planner<'_> {
    /// Stores what members and key servers need, so that neither depends on the other operator.
    pub(super) fn record_registration(&self, link: &mut LinkStatus, state: Option<&SiteState>) {
        let find = |list: &[(String, String)], name: &str| {
            let found = list.iter().find(|(other, _)| other == name);
            found.map(|(_, pem)| pem.clone())
        };
        if let Some(ca_bundle) = find(&self.certificates.sites, &link.site.name) {
            let mut members = LinkMembers::new(ca_bundle);
            let namespaces = groups::authorized_namespaces(self.view, self.group);
            members.namespaces = namespaces.map(Vec::from_iter);
            let evicted = self.group.status.iter().flat_map(|status| &status.evicted);
            let evicted = evicted.flat_map(|evicted| &evicted.identities);
            members.evicted = evicted
                .filter_map(|identity| link::parse_evicted(identity))
                .map(str::to_owned)
                .collect();
            link.local_members = Some(members);
        }
        let key_servers = if link::runs_key_servers(link) {
            find(&self.certificates.key_servers, &link::group_name(link))
                .and_then(|ca_bundle| self.describe_key_servers(link, ca_bundle))
        } else {
            state.and_then(|state| state.key_servers.clone())
        };
        link.key_servers = key_servers.or(link.key_servers.take());
        if let Some(state) = state {
            link.remote_members = state.registrants.clone().or(link.remote_members.take());
            // Otherwise, an earlier response would undo the user's change of `caBundle`.
            let is_current = self
                .view
                .contact(link)
                .is_some_and(|contact| contact.declared_ca_bundle == link.link.ca_bundle);
            if is_current && !state.ca_bundle.is_empty() {
                link.renewed_ca_bundle = Some(state.ca_bundle.clone());
            }
        }
    }

    fn describe_key_servers(&self, link: &LinkStatus, ca_bundle: String) -> Option<LinkKeyServers> {
        let name = link::group_name(link);
        let namespace = GroupKey::from_group(self.group).namespace;
        let group = self.view.group(GroupKey { namespace, name: &name })?;
        let selector = labels::for_key_server_pods(&name);
        let pods = self.view.identities(Selection::Role(namespace, labels::ROLE_KEY_SERVER));
        let pods = pods
            .into_iter()
            .filter(|pod| pod.is_active() && labels::contains_all(&pod.labels, &selector));
        let scope = link::scope(link);
        let addresses =
            pods.flat_map(|pod| &pod.addresses).filter(|address| scope.is_local(**address));
        let addresses: Vec<_> = addresses.map(ToString::to_string).collect();
        let status = group.status.as_ref().and_then(|status| status.key_servers.as_ref());
        let origin =
            fingerprint::hash_hex(&(group.uid(), status.map(|servers| servers.formations_lost)));
        let identity = key_server_identity(&name, namespace).value;
        (!addresses.is_empty()).then(|| LinkKeyServers::new(addresses, identity, ca_bundle, origin))
    }
}
