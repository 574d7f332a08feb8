//! Builds the configuration of a gateway or VM.

use crds::enrolment::{SubscribedGroup, SubscriptionSettings};
use crds::host::{HostName, HostSettings};

use super::{Configuration, NotReady, add_feed_settings, membership};
use crate::cluster::index::View;
use crate::link;
use crate::migration::announcements;
use crate::migration::pods::denies_non_members;
use crate::pods::member_configuration::{PodIdentity, build_joined_host_config};
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;

pub fn build_for_host(view: &View<'_>, name: &HostName) -> Result<Configuration, NotReady> {
    let namespace = name.namespace.as_str();
    let accepted = || {
        let member = view.settings(namespace).catalog().members.get(&name.name)?;
        let key = GroupKey::from_member(member);
        let is_current = host::current_name(member)? == *name && host::status(member).is_some();
        let group = view.group(key).filter(|_| is_current && key.namespace == namespace)?;
        Some((member, member.spec.host.as_ref()?, key, group))
    };
    let (member, spec, key, group) = accepted().ok_or_else(|| {
        NotReady::new("the host's GroupMember is not accepted; see its conditions")
    })?;
    let mut membership = membership::resolve(view, member, group, false, &|_| Vec::new())?;
    membership.links.extend(link::list_active(group).filter(|link| {
        let scope = link::scope(link);
        host::networks(member).iter().all(|network| scope.is_local(network.addr()))
    }));
    let addresses = host::addresses(member);
    let identity = PodIdentity { name: &name.unique_name(), namespace, addresses: &addresses };
    let mut response = build_joined_host_config(identity, &membership).map_err(NotReady::new)?;
    let groups = vec![SubscribedGroup {
        group_id: group.spec.group_id.cast_unsigned(),
        name: key.to_string(),
    }];
    let settings = SubscriptionSettings {
        groups: groups.clone(),
        namespace: namespace.to_owned(),
        addresses,
        is_migrating: member.migration().is_some_and(|it| it.from.is_some()),
        denies_outsiders: member.migration().is_some() && denies_non_members(group, member),
        host: Some(HostSettings {
            addresses: host::networks(member),
            pod_networks: host::parse_networks(&spec.pod_networks),
            certificate_seconds: spec.certificate_seconds,
        }),
        announcements: announcements::build_settings(group),
        ..SubscriptionSettings::default()
    };
    add_feed_settings(&mut response, settings);
    let mut issuer = group.clone();
    let certificates = issuer.spec.authentication.certificate.get_or_insert_default();
    certificates.duration_seconds = certificates.duration_seconds.min(spec.certificate_seconds);
    Ok(Configuration {
        policies_too_large: None,
        address_count: 0,
        response,
        certificate_groups: vec![issuer],
        links: membership.links.into_iter().cloned().collect(),
        groups,
    })
}
