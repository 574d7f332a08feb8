//! Decides what becomes of a group's links, from its members' reports and the other sites' states.

mod declaration;
mod export;
mod members;
mod networks;
mod policies;
mod public_ports;
mod registration;
mod services;

use crds::announcements::AnnouncementStep;
use crds::v1alpha1::MigrationStep::InboundOnly;
use crds::v1alpha1::{GetVpnGroup, LinkStatus};

use super::index::View;
use crate::feed::MembershipTopic;
use crate::link::key_servers::{Access, list_served};
use crate::link::site_state::{Contact, Failure, POD_PORT, SiteState};
use crate::link::steps::{self, Observation, Peer};
use crate::link::validation::check_group;
use crate::link::{
    self, CONDITION_LINKED, LINK_OF_LABEL, REASON_ESTABLISHED, REASON_MIGRATING,
    REASON_NOT_DECLARED, REASON_PEER_PROBLEM, REASON_REBUILT, REASON_REFUSED, REASON_REMOVING,
    REASON_UNREACHABLE, REASON_UNROUTED, REASON_WARNING, REASONS,
};
use crate::objects::conditions::ConditionUpdate;
use crate::objects::labels;
use crate::resources::group_sharing::GroupKey;
use members::{Members, PATH_FAILURES};

pub(super) use export::build_feed;
pub use export::build_site_state;

// The API server would refuse the whole status of the group.
const MAX_MESSAGE_LEN: usize = 8192;
const MAX_WARNINGS: usize = 16;
const MAX_WARNING_LEN: usize = 1024;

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
    let mut links: Vec<_> = links.into_iter().filter_map(|link| planner.advance(link)).collect();
    if !links.is_empty() {
        services::update(view, group, &mut links);
    }
    for link in &mut links {
        link.warnings.truncate(MAX_WARNINGS);
        for warning in &mut link.warnings {
            warning.truncate(warning.floor_char_boundary(MAX_WARNING_LEN));
        }
    }
    links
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
        let adoption = declared.map(|(site, entry)| self.adopt(&mut link, site, entry, state));
        let adoption = adoption.unwrap_or_default();
        let members = Members::new(self.view, self.topic, self.group, &link, state);
        let missing = networks::list_missing(self.view, self.group, &link);
        let problem = adoption
            .refusal
            .map(|message| (REASON_REFUSED, message))
            .or_else(|| describe_contact(&link, contact?))
            .or_else(|| self.find_blocker_before_start(&link, contact))
            .or_else(|| networks::describe_missing(&link, &missing, state))
            .or_else(|| members.describe_unfit());
        let unconfirmed = members.describe_unconfirmed(declared.is_some());
        let blocker = members.find_blocker(link.key_servers.is_some());
        let blocker = blocker.or_else(|| public_ports::describe_cut_flows(&members));
        let observed = Observation {
            is_declared: declared.is_some(),
            is_required: adoption.is_required,
            is_applied: unconfirmed.is_none(),
            // A new leader must not withdraw what the last one has found.
            is_ready: problem.is_none()
                && blocker.is_none()
                && (contact.is_some() || link.progress.is_ready),
        };
        let inbound_flows = public_ports::list_inbound_flows(&members);
        let mut warnings = public_ports::list_warnings(&members);
        warnings.extend(networks::describe_unlinked_family(&link, &missing, state));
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
        let has_stepped = next.step != link.progress.step;
        if has_stepped {
            link.since_time = self.view.now.time();
        }
        let was_applied = link.progress.is_applied && !has_stepped;
        link.progress = next;
        link.missing_networks = missing.iter().map(ToString::to_string).collect();
        if link.progress.step.is_some() || problem.is_none() {
            self.record_registration(&mut link, state);
        }
        // A new leader knows nothing yet.
        if contact.is_none() && link.progress.step.is_some() && declared.is_some() && !has_stepped {
            return Some(link);
        }
        link.inbound_flows = inbound_flows;
        let failure = blocker.as_ref().map(|(reason, _)| *reason);
        link.path_failure =
            failure.filter(|reason| PATH_FAILURES.contains(reason)).map(str::to_owned);
        let waiting = unconfirmed.filter(|_| !was_applied).map(|text| (REASON_MIGRATING, text));
        let finding = match declared {
            Some(_) => problem.or(waiting).or(blocker),
            None => problem
                .filter(|(reason, _)| [REASON_UNREACHABLE, REASON_REBUILT].contains(reason))
                .or(waiting.map(|(_, message)| (REASON_REMOVING, message))),
        };
        let (reason, mut message) = finding.unwrap_or_else(|| describe_progress(&link, state));
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_LEN));
        (link.reason, link.message) = (reason.to_owned(), message);
        link.warnings = policies::list_warnings(self.view, self.group, &link, contact);
        link.warnings.extend(warnings);
        Some(link)
    }

    fn find_blocker_before_start(
        &self,
        link: &LinkStatus,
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
        None
    }
}

fn describe_contact(link: &LinkStatus, contact: &Contact) -> Option<Finding> {
    let name = &link.link.name;
    if let Some(failure) = &contact.failure {
        return Some(describe_failure(link, failure));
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

fn describe_failure(link: &LinkStatus, failure: &Failure) -> Finding {
    let own = &link.site.name;
    let other = &link.link.name;
    let (cause, rebuilt) = match failure {
        Failure::Other(cause) => {
            return (
                REASON_UNREACHABLE,
                format!("cannot reach the operator of `{other}`: {cause}"),
            );
        }
        Failure::UnknownPeer(address) => {
            (format!("the operator at {address} does not have the CA of `{other}`"), other)
        }
        Failure::UnknownToPeer => (format!("`{other}` does not know the CA of `{own}`"), own),
    };
    let impact = if link.progress.step > Some(InboundOnly) {
        "Members exchange no plaintext with it"
    } else {
        "Traffic with it is not encrypted"
    };
    let (first, second) = (own.min(other), own.max(other));
    let message = format!(
        "{cause}. {impact}. If `{rebuilt}` was rebuilt, run `kubectl getvpn link add {first} {second} --rebuilt {rebuilt}`, with your contexts for these sites"
    );
    (REASON_REBUILT, message)
}

/// Describes a link that has no problem in this site.
fn describe_progress(link: &LinkStatus, state: Option<&SiteState>) -> Finding {
    let name = &link.link.name;
    let own = &link.progress;
    let other = state.map(|state| &state.progress);
    match (own.is_declared, other) {
        (false, Some(other)) if other.is_declared && other.step > Some(InboundOnly) => {
            (REASON_REMOVING, format!("the link stays encrypted until `{name}` removes it too"))
        }
        (false, _) => (REASON_REMOVING, link::describe_wait(name)),
        (true, Some(other))
            if link::is_complete(own) && link::is_complete(other) && !other.is_ready =>
        {
            let reason = state.map(|state| state.reason.as_str()).filter(|text| !text.is_empty());
            let message = format!(
                "`{name}` reports {}; `kubectl getvpn link status` there has the details",
                reason.unwrap_or("a problem")
            );
            (REASON_PEER_PROBLEM, message)
        }
        (true, Some(other)) if link::is_complete(own) && link::is_complete(other) => (
            REASON_ESTABLISHED,
            "the members of both sites accept only encrypted packets from each other".to_owned(),
        ),
        (true, _) => (REASON_MIGRATING, link::describe_wait(name)),
    }
}
