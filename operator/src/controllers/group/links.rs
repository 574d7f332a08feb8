//! Creates and deletes the groups of a group's links, and reads the certificates that they need.

use std::collections::BTreeSet;

use crds::v1alpha1::{GetVpnGroup, SecurityAssociation};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::cluster::links::LinkCertificates;
use operator_core::link::key_servers::{build_association, build_group, list_served};
use operator_core::link::{self, LINK_OF_LABEL, validation};
use operator_core::objects::conditions::{CONDITION_READY, is_condition_true};
use operator_core::objects::{fingerprint, labels};
use serde_json::json;

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};

/// Annotation of a link's group with the hash of its manifest.
const HASH_ANNOTATION: &str = "getvpn.dev/link-hash";

/// Adds to `certificates` even if a later step fails.
pub(super) async fn reconcile(
    context: &Context,
    parent: &GetVpnGroup,
    certificates: &mut LinkCertificates,
) -> Result<(), Error> {
    let namespace = parent.namespace().unwrap_or_default();
    let parent_name = parent.name_any();
    if validation::check_group(parent, &context.arguments.namespace).is_err() {
        return Ok(());
    }
    let groups = Api::<GetVpnGroup>::namespaced(context.client.clone(), &namespace);
    let is_own = |group: &GetVpnGroup| {
        group.metadata.namespace == parent.metadata.namespace
            && labels::get(&group.metadata, LINK_OF_LABEL) == Some(&parent_name)
    };
    for site in link::list(parent).iter().map(|link| &link.site.name).collect::<BTreeSet<_>>() {
        let ca = context.ca_store.site_ca(parent, site).await?;
        certificates.sites.push((site.clone(), ca.certificate().to_owned()));
    }
    for link in list_served(parent) {
        let name = link::group_name(link);
        let existing = context.cache.groups.get(&namespace, &name);
        if existing.as_deref().is_some_and(|group| !is_own(group)) {
            return Err(Error::Transient(format!(
                "the link to `{}` needs the name of GetVpnGroup `{name}`; rename that group",
                link.link.name
            )));
        }
        let mut manifest = build_group(parent, link);
        let hash = fingerprint::hash_hex(&manifest);
        let current = existing.filter(|group| {
            labels::annotation(&group.metadata, HASH_ANNOTATION) == Some(&hash)
                || group.metadata.deletion_timestamp.is_some()
        });
        let Some(group) = current else {
            manifest["metadata"]["annotations"] = json!({ HASH_ANNOTATION: hash });
            let parameters = PatchParams::apply(labels::FIELD_MANAGER).force();
            let applied = groups.patch(&name, &parameters, &Patch::Apply(manifest)).await;
            let group = applied.api_context(|| format!("apply GetVpnGroup {namespace}/{name}"))?;
            ensure_association(context, &group).await?;
            continue;
        };
        if group.metadata.deletion_timestamp.is_some() {
            continue;
        }
        ensure_association(context, &group).await?;
        // Members that knew the key servers earlier would back off after their first attempts.
        let conditions = group.status.as_ref().map(|status| &status.conditions[..]);
        if link.key_servers.is_some()
            || is_condition_true(conditions.unwrap_or_default(), CONDITION_READY)
        {
            let issuers = context.ca_store.ike_issuers(&namespace, &name).await?;
            certificates.key_servers.push((name, issuers.trust_bundle()));
        }
    }
    // A link that has lost its status finds its key servers again.
    let declared = parent.spec.site.iter().flat_map(|site| {
        parent.spec.links.iter().map(|entry| link::name_group(&site.name, &entry.name))
    });
    let needed: Vec<_> = link::list(parent).iter().map(link::group_name).chain(declared).collect();
    for group in context.cache.groups.list(is_own) {
        let name = group.name_any();
        if !needed.contains(&name) && group.metadata.deletion_timestamp.is_none() {
            match groups.delete(&name, &DeleteParams::default()).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                deleted => {
                    drop(deleted.api_context(|| format!("delete GetVpnGroup {namespace}/{name}"))?)
                }
            }
        }
    }
    Ok(())
}

async fn ensure_association(context: &Context, group: &GetVpnGroup) -> Result<(), Error> {
    let namespace = group.namespace().unwrap_or_default();
    let name = group.name_any();
    if context.cache.associations.get(&namespace, &name).is_some() {
        return Ok(());
    }
    let association = serde_json::from_value(build_association(group)).expect("a valid manifest");
    let api = Api::<SecurityAssociation>::namespaced(context.client.clone(), &namespace);
    match api.create(&PostParams::default(), &association).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created
            .map(drop)
            .api_context(|| format!("create SecurityAssociation {namespace}/{name}")),
    }
}
