//! Decides what becomes of a group's links, from its members' reports and the other sites' states.

mod export;
mod members;
mod policies;

use std::collections::BTreeSet;

use crds::announcements::AnnouncementStep;
use crds::v1alpha1::MigrationStep::{Bidirectional, InboundOnly};
use crds::v1alpha1::{GetVpnGroup, Link, LinkKeyServers, LinkMembers, LinkStatus, Site};
use kube::ResourceExt;

use super::groups;
use super::index::{Selection, View};
use crate::feed::MembershipTopic;
use crate::link::key_servers::{Access, list_served};
use crate::link::site_state::{Contact, POD_PORT, SiteState};
use crate::link::steps::{self, Observation, Peer};
use crate::link::validation::{LocalAddresses, check_group, check_link};
use crate::link::{
    self, CONDITION_LINKED, LINK_OF_LABEL, REASON_ESTABLISHED, REASON_MIGRATING,
    REASON_NOT_DECLARED, REASON_REFUSED, REASON_REMOVING, REASON_UNREACHABLE, REASON_UNROUTED,
    REASON_WARNING, REASONS,
};
use crate::objects::conditions::ConditionUpdate;
use crate::objects::{fingerprint, labels};
use crate::pods::member_configuration::key_server_identity;
use crate::pods::node_context::pod_location_for_node;
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;
use members::Members;

pub(super) use export::build_feed;
pub use export::build_site_state;

/// The API server refuses a longer message.
const MAX_MESSAGE_LEN: usize = 8192;

/// The reason and the message of a link's status.
type Finding = (&'static str, String);

/// The certificates that the caller has read for a group's links.
#[derive(Debug, Default)]
pub struct LinkCertificates {
    /// The CA of this site's members, by site name.
    pub sites: Vec<(String, String)>,
    /// The CA of each link's group that is ready, by the name of that group.
    pub key_servers: Vec<(String, String)>,
}

/// Returns the links whose other site the operator polls and serves, each with its group.
pub fn list_accepted<'a>(view: &View<'a>) -> Vec<(&'a GetVpnGroup, &'a LinkStatus)> {
    let groups = &view.settings(&view.options().namespace).resources().groups;
    let links =
        groups.iter().flat_map(|group| link::list(group).iter().map(move |link| (&**group, link)));
    // The first group with a site name owns it.
    let owner = |site: &str| {
        let mut all = groups.iter();
        all.find(|group| link::list(group).iter().any(|link| link.site.name == site))
    };
    let is_owner = |(group, link): &(&GetVpnGroup, &LinkStatus)| {
        owner(&link.site.name).is_some_and(|owner| std::ptr::eq(&**owner, *group))
    };
    links.filter(is_owner).collect()
}

/// Returns who may join the generated `group`, or `None` if its link is gone.
pub fn find_access(view: &View<'_>, group: &GetVpnGroup) -> Option<Access> {
    let key = GroupKey::from_group(group);
    let name = labels::get(&group.metadata, LINK_OF_LABEL)?;
    let mut served = list_served(view.group(GroupKey { name, ..key })?);
    Access::new(served.find(|link| link::group_name(link) == key.name)?)
}

/// Returns the next `status.links` of `group`, which has its whole status.
pub fn advance(
    view: &View<'_>,
    topic: Option<&MembershipTopic>,
    group: &GetVpnGroup,
    certificates: &LinkCertificates,
) -> Vec<LinkStatus> {
    let mut links = link::list(group).to_vec();
    for (site, declared) in group
        .spec
        .site
        .iter()
        .flat_map(|site| group.spec.links.iter().map(move |declared| (site, declared)))
    {
        if links.iter().all(|link| link.link.name != declared.name) {
            links.push(LinkStatus::new(site.clone(), declared.clone(), view.now.time()));
        }
    }
    let planner = Planner { view, topic, group, certificates };
    links.into_iter().filter_map(|link| planner.advance(link)).collect()
}

/// Returns `None` if there is no link.
pub fn build_condition(links: &[LinkStatus]) -> Option<ConditionUpdate> {
    let is_working = |link: &&LinkStatus| link.reason == REASON_ESTABLISHED;
    let warning = links.iter().find_map(|link| Some((link, link.warnings.first()?)));
    let (is_linked, reason, message) = match (links.iter().find(|link| !is_working(link)), warning)
    {
        (Some(link), _) => {
            let message = format!("link `{}`: {}", link.link.name, link.message);
            (false, link.reason.as_str(), message)
        }
        (None, Some((link, warning))) => {
            (true, REASON_WARNING, format!("link `{}`: {warning}", link.link.name))
        }
        (None, None) => {
            links.first()?;
            (true, REASON_ESTABLISHED, "all links are encrypted".to_owned())
        }
    };
    let reason = REASONS.into_iter().find(|known| *known == reason);
    Some(ConditionUpdate::new(
        CONDITION_LINKED,
        is_linked,
        reason.unwrap_or(REASON_MIGRATING),
        message,
    ))
}

struct Planner<'a> {
    view: &'a View<'a>,
    topic: Option<&'a MembershipTopic>,
    group: &'a GetVpnGroup,
    certificates: &'a LinkCertificates,
}

impl Planner<'_> {
    fn advance(&self, mut link: LinkStatus) -> Option<LinkStatus> {
        let spec = &self.group.spec;
        let declared = spec.links.iter().find(|entry| entry.name == link.link.name);
        let declared = spec.site.as_ref().zip(declared);
        if declared.is_none() && link::is_abandoned(self.group, &link.link.name) {
            return None;
        }
        let is_allowed = check_group(self.group, &self.view.options().namespace).is_ok();
        let contact = self.view.contact(&link).filter(|_| is_allowed);
        let state = contact.and_then(|contact| contact.state.as_deref());
        let refusal =
            declared.and_then(|(site, entry)| self.adopt(&mut link, site, entry, state).err());
        let members = Members::new(self.view, self.topic, self.group, &link, state);
        let problem = refusal
            .map(|message| (REASON_REFUSED, message))
            .or_else(|| describe_contact(&link, contact?))
            .or_else(|| self.find_blocker_before_start(&link, &members, contact));
        let unconfirmed = members.describe_unconfirmed(declared.is_some());
        let blocker = members.find_blocker(link.key_servers.is_some());
        let observed = Observation {
            is_declared: declared.is_some(),
            is_applied: unconfirmed.is_none(),
            is_ready: problem.is_none() && blocker.is_none(),
        };
        let announcements = members.announcement_range();

        let peer = match (contact, state) {
            (None | Some(Contact { failure: Some(_), .. }), _) => Peer::Unreachable,
            // Otherwise, a site could make this one encrypt to any network that it has declared.
            _ if link.progress.step.is_none() && problem.is_some() => Peer::Unreachable,
            (_, Some(state)) => Peer::Present(&state.progress),
            (_, None) => Peer::Absent,
        };
        let millis = i64::try_from(self.view.now.since_epoch.as_millis()).unwrap_or_default();
        let mut next = steps::advance(&link.progress, peer, observed, millis)?;
        if let Some(range) = announcements {
            (next.min_announcements, next.max_announcements) = range;
        }
        if next.step != link.progress.step {
            link.since_time = self.view.now.time();
        }
        let was_applied = link.progress.is_applied && next.step == link.progress.step;
        link.progress = next;
        if link.progress.step.is_some() || problem.is_none() {
            self.record_registration(&mut link, state);
        }
        // A new leader knows nothing yet.
        if contact.is_none() && link.progress.step.is_some() && declared.is_some() {
            return Some(link);
        }
        let waiting = unconfirmed.filter(|_| !was_applied).map(|text| (REASON_MIGRATING, text));
        let finding = match declared {
            Some(_) => problem.or(waiting).or(blocker),
            None => problem
                .filter(|(reason, _)| *reason == REASON_UNREACHABLE)
                .or(waiting.map(|(_, message)| (REASON_REMOVING, message))),
        };
        let (reason, mut message) = finding.unwrap_or_else(|| describe_progress(&link, state));
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_LEN));
        (link.reason, link.message) = (reason.to_owned(), message);
        link.warnings = policies::list_warnings(self.view, self.group, &link, contact);
        Some(link)
    }

    /// Puts the declared values into effect. Once members know the link, its networks change only if
    /// both sites agree.
    fn adopt(
        &self,
        link: &mut LinkStatus,
        site: &Site,
        declared: &Link,
        state: Option<&SiteState>,
    ) -> Result<(), String> {
        if declared.ca_bundle != link.link.ca_bundle {
            link.renewed_ca_bundle = None;
        }
        let networks = std::mem::replace(&mut link.link, declared.clone()).networks;
        let result = self.check(link, site, declared, state);
        if result.is_ok() && state.is_some() || link.progress.step.is_none() {
            link.site = site.clone()
        } else {
            link.link.networks = networks
        }
        result
    }

    fn check(
        &self,
        link: &LinkStatus,
        site: &Site,
        declared: &Link,
        state: Option<&SiteState>,
    ) -> Result<(), String> {
        let view = self.view;
        let key = GroupKey::from_group(self.group);
        check_group(self.group, &view.options().namespace)?;
        if link.progress.step.is_some() && site.name != link.site.name {
            return Err("`site.name` cannot change while the site has links".to_owned());
        }
        let accepted = list_accepted(view);
        let mut others = accepted.iter().filter(|(other, _)| GroupKey::from_group(other) != key);
        if let Some((other, _)) = others.find(|(_, link)| link.site.name == site.name) {
            return Err(format!("group `{}` has the same `site.name`", other.name_any()));
        }
        let mut rules = view
            .settings(key.namespace)
            .policy(key.name)
            .into_iter()
            .flat_map(|policy| policy.rules());
        if link.progress.step.is_none() && !rules.any(crds::policy::Rule::is_between_members) {
            return Err("links need a group with a rule `between: Members`".to_owned());
        }
        let local = LocalAddresses {
            nodes: view
                .nodes()
                .flat_map(|node| pod_location_for_node(node).node_addresses)
                .collect(),
            services: view.service_networks().iter().copied().collect(),
            hosts: view
                .hosts(key.namespace)
                .flat_map(|(member, _)| host::networks(member))
                .collect(),
        };
        let leaving = link::list_active(self.group).map(|other| &other.link);
        check_link(site, declared, self.group.spec.links.iter().chain(leaving), &local)?;
        let parse = |cidrs| BTreeSet::from_iter(host::parse_networks(cidrs));
        match state {
            Some(state)
                if parse(&state.networks) != parse(&declared.networks)
                    || parse(&state.peer_networks) != parse(&site.networks) =>
            {
                Err(format!(
                    "`{}` declares other `networks` for this link; repeat `kubectl getvpn link add`",
                    declared.name
                ))
            }
            _ => Ok(()),
        }
    }

    fn find_blocker_before_start(
        &self,
        link: &LinkStatus,
        members: &Members<'_>,
        contact: Option<&Contact>,
    ) -> Option<Finding> {
        if link.progress.step.is_some() {
            return None;
        }
        let name = &link.link.name;
        let routed = contact.filter(|contact| contact.is_routed.is_some());
        let Some(state) = routed.and_then(|contact| contact.state.as_ref()) else {
            return Some((REASON_MIGRATING, format!("connecting to `{name}`")));
        };
        // Members take an announcement for a real packet unless they listen for them.
        let step = self.group.status.as_ref().and_then(|status| status.flow_announcements);
        let announces = self.group.spec.flow_announcements.is_some();
        if announces != state.announces_flows {
            let site = if announces { name } else { &link.site.name };
            let message = format!(
                "one site announces its flows, so both must; run `kubectl getvpn protect --announce-flows` in `{site}`"
            );
            return Some((REASON_REFUSED, message));
        }
        if step != announces.then_some(AnnouncementStep::Enforced) {
            return Some((REASON_MIGRATING, "waiting for flow announcements".to_owned()));
        }
        members.describe_unfit()
    }

    /// Stores what members and key servers need, so that neither depends on the other operator.
    fn record_registration(&self, link: &mut LinkStatus, state: Option<&SiteState>) {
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

fn describe_contact(link: &LinkStatus, contact: &Contact) -> Option<Finding> {
    let name = &link.link.name;
    if let Some(failure) = &contact.failure {
        let message = format!("cannot reach the operator of `{name}`: {failure}");
        return Some((REASON_UNREACHABLE, message));
    }
    let Some(state) = &contact.state else {
        let message = format!("`{name}` does not declare this link");
        return Some((REASON_NOT_DECLARED, message));
    };
    let operator = state.operators.first().filter(|_| contact.is_routed == Some(false))?;
    Some((
        REASON_UNROUTED,
        format!(
            "pods of `{}` cannot reach the pod {operator} of `{name}` on TCP port {POD_PORT}; route the pod networks to each other, and allow that port",
            link.site.name
        ),
    ))
}

/// Describes a link that has no problem in this site.
fn describe_progress(link: &LinkStatus, state: Option<&SiteState>) -> Finding {
    let name = &link.link.name;
    let own = &link.progress;
    let other = state.map(|state| &state.progress);
    let is_complete = |progress: &crds::v1alpha1::LinkProgress| {
        progress.step == Some(Bidirectional) && progress.is_applied
    };
    match (own.is_declared, other) {
        (false, Some(other)) if other.is_declared && other.step > Some(InboundOnly) => {
            (REASON_REMOVING, format!("the link stays encrypted until `{name}` removes it too"))
        }
        (false, _) => (REASON_REMOVING, link::describe_wait(name)),
        (true, Some(other)) if is_complete(own) && is_complete(other) => (
            REASON_ESTABLISHED,
            "the members of both sites accept only encrypted packets from each other".to_owned(),
        ),
        (true, _) => (REASON_MIGRATING, link::describe_wait(name)),
    }
}
