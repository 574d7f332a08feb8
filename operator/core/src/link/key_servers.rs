//! The group that the operator generates for a link, and who may join it.
//!
//! It has key servers of its own, so the other site never talks to those that hold internal keys.

use std::collections::BTreeSet;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::{Action, Authorization};
use crds::v1alpha1::{Between, GetVpnGroup, KeyServers, LinkStatus, Rekey, Retention, TrafficRule};
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use super::{LINK_OF_LABEL, group_id, group_name, runs_key_servers, site_domain};
use crate::objects::labels;

/// Returns the links of `parent` for which this cluster must run key servers.
pub fn list_served(parent: &GetVpnGroup) -> impl Iterator<Item = &LinkStatus> {
    super::list(parent).iter().filter(|link| {
        runs_key_servers(link) && link.local_members.is_some() && link.remote_members.is_some()
    })
}

/// Builds the link's GetVpnGroup. Its key servers and lifetimes are like those of `parent`.
pub fn build_group(parent: &GetVpnGroup, link: &LinkStatus) -> Value {
    let mut key_servers = KeyServers {
        service: Default::default(),
        registration: Default::default(),
        ..parent.spec.key_servers.clone().unwrap_or_default()
    };
    key_servers.storage.retention = Retention::Delete;
    let rekey = Rekey {
        transport: Default::default(),
        multicast: None,
        signing_key: Default::default(),
        ..parent.spec.rekey.clone()
    };
    let mut manifest = build_manifest("GetVpnGroup", parent, &group_name(link));
    manifest["metadata"]["labels"][LINK_OF_LABEL] = json!(parent.name_any());
    manifest["spec"] = json!({
        "groupID": group_id(link),
        "description": format!("The keys of the link to {}", link.link.name),
        "keyServers": key_servers,
        "identity": "Hostname",
        "registration": parent.spec.registration,
        "traffic": parent.spec.traffic,
        "rekey": rekey,
    });
    if let Some(registration) = manifest["spec"]["registration"].as_object_mut() {
        registration.remove("gdoi");
    }
    manifest
}

/// Builds the SecurityAssociation of a link's `group`. Members supply the networks.
pub fn build_association(group: &GetVpnGroup) -> Value {
    let mut manifest = build_manifest("SecurityAssociation", group, &group.name_any());
    let rule =
        TrafficRule { between: Some(Between::Members), ..TrafficRule::new("link", Action::Permit) };
    manifest["spec"] = json!({
        "groupRef": { "name": group.name_any() },
        "order": 100,
        "lifetimeKilobytes": u32::MAX,
        "rules": [rule],
    });
    manifest
}

fn build_manifest(kind: &str, owner: &GetVpnGroup, name: &str) -> Value {
    json!({
        "apiVersion": GetVpnGroup::api_version(&()),
        "kind": kind,
        "metadata": {
            "name": name,
            "namespace": owner.namespace(),
            "labels": labels::for_operator(),
            "ownerReferences": Vec::from_iter(owner.controller_owner_ref(&())),
        },
    })
}

/// Who may hold the keys of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The CAs of both sites' members, in PEM.
    pub ca_bundle: String,
    /// The endings of the allowed identities, each starting with a dot.
    suffixes: Vec<String>,
    /// As the key servers' API names them.
    pub evicted: BTreeSet<String>,
}

impl Access {
    pub fn new(link: &LinkStatus) -> Option<Self> {
        let mut access = Self::default();
        for (site, members) in [
            (&link.site.name, link.local_members.as_ref()?),
            (&link.link.name, link.remote_members.as_ref()?),
        ] {
            let domain = site_domain(site);
            access.ca_bundle += &format!("{}\n", members.ca_bundle.trim_end());
            match &members.namespaces {
                Some(names) => {
                    access.suffixes.extend(names.iter().map(|name| format!(".{name}.{domain}")))
                }
                None => access.suffixes.push(format!(".{domain}")),
            }
            let evicted = members.evicted.iter();
            access.evicted.extend(evicted.map(|name| format!("FQDN:{name}.{domain}")));
        }
        Some(access)
    }

    pub fn allows(&self, identity: &str) -> bool {
        self.suffixes.iter().any(|suffix| identity.ends_with(suffix))
    }

    pub fn restrict(&self, authorization: &mut Authorization) {
        let patterns = self.suffixes.iter().map(|suffix| IdentityPattern {
            kind: IdentityKind::Fqdn,
            value: format!("*{suffix}"),
        });
        authorization.identities = patterns.collect();
    }
}
