//! Checks an entry of `spec.links`, and puts it into effect.

use std::collections::BTreeSet;

use crds::policy::Rule;
use crds::v1alpha1::{Link, LinkEncryption, LinkStatus, Site};
use kube::ResourceExt;

use super::{Planner, list_accepted};
use crate::link::validation::{LocalAddresses, check_group, check_link};
use crate::link::{self, site_state::SiteState};
use crate::pods::node_context::pod_location_for_node;
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;

#[derive(Default)]
pub(super) struct Adoption {
    pub(super) refusal: Option<String>,
    /// Whether members must encrypt, whatever the other site says.
    pub(super) is_required: bool,
}

impl Planner<'_> {
    /// Once members know the link, its networks change only if both sites agree, or if this one
    /// requires encryption.
    pub(super) fn adopt(
        &self,
        link: &mut LinkStatus,
        site: &Site,
        declared: &Link,
        state: Option<&SiteState>,
    ) -> Adoption {
        if declared.ca_bundle != link.link.ca_bundle {
            link.renewed_ca_bundle = None;
        }
        let networks = std::mem::replace(&mut link.link, declared.clone()).networks;
        let checked = self.check(link, site, declared);
        let is_required = checked.is_ok() && declared.encryption == LinkEncryption::Required;
        let refusal = checked
            .and_then(|()| self.check_rules(link))
            .and_then(|()| check_agreement(site, declared, state))
            .err();
        if is_required || (refusal.is_none() && state.is_some()) || link.progress.step.is_none() {
            link.site = site.clone()
        } else {
            link.link.networks = networks
        }
        Adoption { refusal, is_required }
    }

    fn check(&self, link: &LinkStatus, site: &Site, declared: &Link) -> Result<(), String> {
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
        check_link(site, declared, self.group.spec.links.iter().chain(leaving), &local)
    }

    /// Members take part in no link without such a rule.
    fn check_rules(&self, link: &LinkStatus) -> Result<(), String> {
        let key = GroupKey::from_group(self.group);
        let policy = self.view.settings(key.namespace).policy(key.name);
        let mut rules = policy.into_iter().flat_map(|policy| policy.rules());
        if link.progress.is_applied && link.progress.step.is_some()
            || rules.any(Rule::is_between_members)
        {
            return Ok(());
        }
        Err("links need a group with a rule `between: Members`".to_owned())
    }
}

fn check_agreement(site: &Site, declared: &Link, state: Option<&SiteState>) -> Result<(), String> {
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
