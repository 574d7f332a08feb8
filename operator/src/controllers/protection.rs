//! Adds the namespaces with the label `getvpn.dev/injection=protect` to the default group, and lets
//! encrypted packets pass the NetworkPolicies of protected namespaces.
//!
//! Users may edit the group and the GroupMembers, so these are created once and not reconciled.
//! Removing the label removes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember, NetworkPolicyMode, SecurityAssociation};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use operator_core::labels;
use operator_core::protection::{self, GROUP, GroupName, MEMBER, Plan};
use serde::Serialize;
use serde_json::Value;

use super::DEBOUNCE;
use crate::apply::Applier;
use crate::cli::Switch;
use crate::context::Context;
use crate::error::{Doing as _, Error};
use crate::kube_requests::{self, Namespaced};
use crate::messages::NOT_PROTECTED;
use crate::watch_store::{Touch, changed_in, news};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between periodic passes, needed because no watch event signals that a missing
/// StorageClass was added.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// Creates the resources for labelled namespaces, and removes deleted namespaces from the group.
pub(super) async fn protect_namespaces(context: Context) {
    let Some(namespaces) = &context.stores.namespaces else {
        return;
    };
    let (mut touched, mut members) = (namespaces.touched(), context.stores.members.touched());
    let mut deleted = BTreeSet::<String>::new();
    loop {
        let mut errors = Vec::new();
        for name in std::mem::take(&mut deleted) {
            if let Err(error) = disallow(&context, &name).await {
                errors.push(error);
                deleted.insert(name);
            }
        }
        for namespace in namespaces.all() {
            let name = namespace.name_any();
            if labels::get(&namespace.metadata, labels::INJECTION) == Some(labels::PROTECT)
                && namespace.metadata.deletion_timestamp.is_none()
                && context.stores.members.get(&name, MEMBER).is_none()
            {
                deleted.remove(&name);
                errors.extend(protect(&context, &namespace).await.err());
            }
        }
        let of_namespaces = news(&mut touched, |touch| {
            if let Touch::Gone(namespace) = touch {
                deleted.insert(namespace.name_any());
            }
            true
        });
        tokio::select! {
            () = of_namespaces => {}
            () = news(&mut members, |touch| matches!(touch, Touch::Gone(_))) => {}
            () = tokio::time::sleep(report(&errors)) => {}
        }
    }
}

/// Logs the errors of a pass and returns the delay before the next pass.
fn report(errors: &[Error]) -> Duration {
    for error in errors {
        tracing::warn!(%error, "cannot update the resources of a protected namespace; retrying");
    }
    if errors.is_empty() {
        RESYNC_INTERVAL
    } else {
        RETRY_INTERVAL
    }
}

async fn protect(context: &Context, namespace: &PartialObjectMeta<Namespace>) -> Result<(), Error> {
    let (own, name) = (&context.arguments.namespace, namespace.name_any());
    // Read the group from the API server, because the cache may not show the update for the
    // previous namespace yet.
    let named = ListParams::default().fields(&format!("metadata.name={GROUP}"));
    let listed = groups(context).list(&named).await;
    let plan = Plan {
        group: GroupName {
            namespace: own.clone(),
            name: GROUP.to_owned(),
        },
        existing: listed
            .doing(|| format!("read group {own}/{GROUP}"))?
            .items
            .pop(),
        placement: protection::default_placement(context.arguments.node_agents == Switch::Enabled),
        operator_namespace: own.clone(),
    };
    let members = context.stores.members.within(&name);
    let mut problems = plan.check(&namespace.metadata, members.iter().map(AsRef::as_ref));
    if plan.existing.is_none() {
        let classes = Api::<StorageClass>::all(context.client.clone());
        let classes = classes.list(&ListParams::default()).await;
        problems.extend(protection::check_storage(
            &classes.doing(|| "list StorageClasses".to_owned())?.items,
        ));
    }
    if !problems.is_empty() {
        // Publish the Event inside the namespace itself, where its users can read it.
        let mut subject = namespace.clone();
        subject.metadata.namespace = Some(name);
        context
            .events
            .emit(&subject, &NOT_PROTECTED, "Protect", &problems.join(". "))
            .await;
        return Ok(());
    }
    let names = BTreeSet::from([name.clone()]);
    if plan.existing.is_none() {
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let [group, association] = plan.group_resources(&names, random);
        // An earlier attempt may have created only the SecurityAssociation.
        if context.stores.associations.get(own, GROUP).is_none() {
            create::<SecurityAssociation>(context, association).await?;
        }
        create::<GetVpnGroup>(context, group).await?;
    }
    patch_group(context, plan.allow(&names)).await?;
    match create::<GroupMember>(context, plan.member(&name)).await {
        // The previous pass created the GroupMember, and the cache does not have it yet.
        Err(Error::Kubernetes {
            source: kube::Error::Api(status),
            ..
        }) if status.code == 409 => Ok(()),
        result => result,
    }
}

/// Removes a deleted namespace from `allowedNamespaces`, so that a new namespace with the same name
/// does not inherit access to the group.
async fn disallow(context: &Context, namespace: &str) -> Result<(), Error> {
    let group = context
        .stores
        .groups
        .get(&context.arguments.namespace, GROUP);
    patch_group(
        context,
        group.and_then(|it| protection::disallow(&it, namespace)),
    )
    .await
}

fn groups(context: &Context) -> Api<GetVpnGroup> {
    Api::namespaced(context.client.clone(), &context.arguments.namespace)
}

async fn patch_group(context: &Context, patch: Option<Value>) -> Result<(), Error> {
    let Some(patch) = patch else { return Ok(()) };
    let patched = kube_requests::merge(&groups(context), GROUP, patch).await;
    patched
        .map(drop)
        .doing(|| format!("change `allowedNamespaces` of group {GROUP}"))
}

async fn create<K: Namespaced + Serialize>(context: &Context, object: Value) -> Result<(), Error> {
    let kind = K::kind(&());
    let object = serde_json::from_value::<K>(object).map_err(kube::Error::SerdeError);
    let object = object.doing(|| format!("build a {kind}"))?;
    let (namespace, name) = (object.namespace().unwrap_or_default(), object.name_any());
    let api = Api::<K>::namespaced(context.client.clone(), &namespace);
    let created = api.create(&PostParams::default(), &object).await;
    created.doing(|| format!("create {kind} {namespace}/{name}"))?;
    tracing::info!(%kind, namespace, name, "created a resource for a protected namespace");
    Ok(())
}

/// Maintains a companion `getvpn-` policy, which admits encrypted traffic, for each NetworkPolicy
/// in a protected namespace.
pub(super) async fn keep_transport_policies(context: Context, applier: Applier) {
    let stores = &context.stores;
    // Open the ESP port only if members enforce the NetworkPolicies themselves. Otherwise any
    // encrypted traffic would bypass the policies.
    let wants_policies = |member: &GroupMember| {
        protection::is_ours(&member.metadata)
            && member.spec.network_policies == NetworkPolicyMode::Enforce
    };
    let (mut members, mut changed) = (stores.members.touched(), changed_in(wants_policies));
    loop {
        let (mut policies, mut errors) = (stores.network_policies.touched(), Vec::new());
        for member in stores.members.all().iter().filter(|it| wants_policies(it)) {
            let namespace = member.namespace().unwrap_or_default();
            let own = stores.network_policies.within(&namespace);
            for wanted in own.iter().filter_map(|it| protection::transport_policy(it)) {
                let present = stores.network_policies.get(&namespace, &wanted.name_any());
                match applier
                    .ensure(&wanted, present.as_ref().map(|it| &it.metadata))
                    .await
                {
                    // Leave a user's NetworkPolicy with the same name untouched.
                    Ok(_) | Err(Error::Foreign(_)) => {}
                    Err(error) => errors.push(error),
                }
            }
        }
        tokio::select! {
            () = news(&mut members, |touch| changed(touch) && wants_policies(touch.object())) => {}
            () = news(&mut policies, |_| true) => tokio::time::sleep(DEBOUNCE).await,
            () = tokio::time::sleep(report(&errors)) => {}
        }
    }
}
