//! Checks an entry of `spec.links`, and puts it into effect.

use std::collections::BTreeSet;

use crds::policy::Rule;
use crds::v1alpha1::{Cidr, Link, LinkEncryption, LinkStatus, Site};
use ipnet::IpNet;
use kube::ResourceExt;

use super::{Planner, list_accepted};
use crate::link::validation::{LocalAddresses, check_group, check_link};
use crate::link::{self, site_state::MAX_NETWORKS, site_state::SiteState};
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
    /// Once members know the link, its networks change only if both sites agree. If this one
    /// requires encryption, it can add networks by itself.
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
        if (refusal.is_none() && state.is_some()) || link.progress.step.is_none() {
            link.site = site.clone();
        } else if is_required {
            // A mistyped network must not leave the real one unencrypted.
            link.site.networks = merge(&link.site.networks, &site.networks);
            link.link.networks = merge(&networks, &declared.networks);
            if self.check(link, &link.site, &link.link).is_err() {
                link.site = site.clone();
                link.link = declared.clone();
            }
        } else {
            link.link.networks = networks;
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

/// Returns `declared`, with the networks of `old` that it lacks, as far as a status has room.
fn merge(old: &[Cidr], declared: &[Cidr]) -> Vec<Cidr> {
    let is_in = |outer: &[Cidr], inner: &Cidr| {
        let outer = host::parse_networks(outer);
        inner.0.parse::<IpNet>().is_ok_and(|inner| link::covers(&outer, &inner))
    };
    let dropped: Vec<_> = old.iter().filter(|network| !is_in(declared, network)).cloned().collect();
    let added = declared.iter().filter(|network| !is_in(&dropped, network));
    added.chain(&dropped).take(MAX_NETWORKS).cloned().collect()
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
