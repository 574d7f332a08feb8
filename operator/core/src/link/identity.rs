//! Recognises a linked cluster by the CA of its operator. Two clusters can have the same name, and
//! a rebuilt cluster has a new CA unless its Secrets were restored.

use crds::v1alpha1::{GetVpnGroup, Link};

/// Returns the group's links, including those that it is removing.
pub fn list_entries(group: &GetVpnGroup) -> impl Iterator<Item = &Link> {
    let is_removed = |link: &&Link| group.spec.links.iter().all(|entry| entry.name != link.name);
    let known = super::list(group).iter().map(|status| &status.link);
    group.spec.links.iter().chain(known.filter(is_removed))
}

/// Returns the link that leads to the operator with `ca_bundle`.
pub fn find_by_ca<'a>(group: &'a GetVpnGroup, ca_bundle: &str) -> Option<&'a Link> {
    list_entries(group).find(|entry| leads_to(group, entry, ca_bundle))
}

/// Returns the link with the name `site`, if it leads to another operator than the one with
/// `ca_bundle`. Only the user knows whether that cluster still exists.
pub fn find_namesake<'a>(group: &'a GetVpnGroup, site: &str, ca_bundle: &str) -> Option<&'a Link> {
    list_entries(group).find(|entry| entry.name == site && !leads_to(group, entry, ca_bundle))
}

fn leads_to(group: &GetVpnGroup, entry: &Link, ca_bundle: &str) -> bool {
    let mut known = super::list(group).iter();
    let status = known
        .find(|status| status.link.name == entry.name && status.link.ca_bundle == entry.ca_bundle);
    let renewed = status.and_then(|status| status.renewed_ca_bundle.as_ref());
    let mut trusted = renewed.into_iter().chain([&entry.ca_bundle]);
    let theirs = list_certificates(ca_bundle);
    trusted.any(|bundle| list_certificates(bundle).iter().any(|known| theirs.contains(known)))
}

/// Returns the Base64 text of each certificate, whatever its line breaks.
fn list_certificates(bundle: &str) -> Vec<String> {
    let blocks = bundle.split("-----BEGIN CERTIFICATE-----").skip(1);
    let texts = blocks.filter_map(|block| block.split("-----").next());
    texts.map(|text| text.split_whitespace().collect()).collect()
}
