//! Sets up encryption for namespaces labelled `getvpn.dev/injection=protect`.
//!
//! The controller adds each such namespace to the default group. It also adds that label to the
//! namespaces that the chart's `protect` values cover.
//!
//! The group and the GroupMembers are created once and not reconciled, so that users can edit them.
//! Removing the label does not delete any resource.

mod coverage;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use operator_core::cluster::coverage::{NO_PAIR_KEYS, find_webhook_cycles, has_pair_keys};
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::coverage::COVERED_ANNOTATION;
use operator_core::pods::namespace_protection::{
    self, DEFAULT_GROUP_MEMBER_NAME, DEFAULT_GROUP_NAME, GroupName, NamespaceProtection,
};
use operator_core::resources::group_sharing::GroupKey;
use runtime::clock;
use runtime::message::Message;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::FeatureToggle;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::{self, NamespacedResource, by_name};
use crate::k8s::watch_store::{WatchEvent, wait_for_change};
use crate::messages::{NOT_PROTECTED, WEBHOOK_CYCLE};

pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between periodic reconciles. Creating the default group requires a default
/// StorageClass. The operator watches neither StorageClasses nor webhooks, so it must poll for them.
pub(super) const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// Adds each namespace labelled `getvpn.dev/injection=protect` to the default group, creating the
/// required resources. Also removes deleted namespaces from that group.
pub(super) async fn protect_namespaces(context: Context) {
    let Some(namespaces) = &context.cache.namespaces else {
        return;
    };
    let mut namespace_events = namespaces.subscribe();
    let mut members = context.cache.members.subscribe();
    let mut groups = context.cache.groups.subscribe();
    let mut deleted = BTreeSet::<String>::new();
    let mut scanned_at: Option<Instant> = None;
    loop {
        let mut errors = Vec::new();
        if scanned_at.is_none_or(|at| at + RESYNC_INTERVAL <= clock::now()) {
            match coverage::scan_admission(&context).await {
                Ok(()) => scanned_at = Some(clock::now()),
                Err(error) => errors.push(error),
            }
            report_webhook_cycles(&context).await;
        }
        for name in std::mem::take(&mut deleted) {
            if let Err(error) = remove_from_allowed_namespaces(&context, &name).await {
                errors.push(error);
                deleted.insert(name);
            }
        }
        let is_covering = context.arguments.coverage().is_enabled();
        if is_covering {
            errors.extend(cover_namespaces(&context).await);
        }
        for namespace in namespaces.all() {
            let name = namespace.name_any();
            if labels::get(&namespace.metadata, labels::NAMESPACE_INJECTION_LABEL)
                == Some(labels::INJECTION_PROTECT)
                && namespace.metadata.deletion_timestamp.is_none()
                && context.cache.members.get(&name, DEFAULT_GROUP_MEMBER_NAME).is_none()
            {
                deleted.remove(&name);
                errors.extend(protect_namespace(&context, &namespace).await.err());
            }
        }
        let namespace_changed = wait_for_change(&mut namespace_events, |event| {
            if let WatchEvent::Deleted(namespace) = event {
                deleted.insert(namespace.name_any());
            }
            true
        });
        tokio::select! {
            () = namespace_changed => {}
            () = wait_for_change(&mut members, |event| matches!(event, WatchEvent::Deleted(_))) => {}
            () = wait_for_change(&mut groups, |_| is_covering) => {}
            () = tokio::time::sleep(log_errors_and_choose_delay(&errors)) => {}
        }
    }
}

/// Logs the errors of one reconcile and returns the delay before the next reconcile.
pub(super) fn log_errors_and_choose_delay(errors: &[Error]) -> Duration {
    for error in errors {
        tracing::warn!(%error, "cannot update the resources of a protected namespace; retrying");
    }
    if errors.is_empty() { RESYNC_INTERVAL } else { RETRY_INTERVAL }
}

/// Creates the default group, keeps the chart's settings in it, and labels the covered namespaces.
async fn cover_namespaces(context: &Context) -> Vec<Error> {
    let operator_namespace = &context.arguments.namespace;
    if let Some(group) = context.cache.groups.get(operator_namespace, DEFAULT_GROUP_NAME) {
        let settings = coverage::build_settings_patch(&context.arguments.protect, &group);
        let has_changes = settings.is_some();
        let mut errors = Vec::from_iter(patch_group(context, settings).await.err());
        // A new namespace must find the minimum in the cache. The group's watch starts the next pass.
        if has_changes && errors.is_empty() {
            return errors;
        }
        errors.extend(coverage::label_namespaces(context, &group).await);
        return errors;
    }
    // The key servers must run before a namespace with running pods gets its label.
    let create = async {
        coverage::scan_admission(context).await?;
        let plan = read_plan(context).await?;
        match coverage::list_initial_namespaces(context) {
            Some(names) if plan.existing.is_none() => create_group(context, &plan, &names).await,
            _ => Ok(()),
        }
    };
    Vec::from_iter(create.await.err())
}

async fn read_plan(context: &Context) -> Result<NamespaceProtection, Error> {
    let operator_namespace = &context.arguments.namespace;
    // Read the group from the API server. The cached copy may be stale if this controller has just
    // added another namespace to the group.
    let listed = groups_api(context).list(&by_name(DEFAULT_GROUP_NAME)).await;
    Ok(NamespaceProtection {
        group: GroupName::default_in(operator_namespace),
        existing: listed
            .api_context(|| format!("read group {operator_namespace}/{DEFAULT_GROUP_NAME}"))?
            .items
            .pop(),
        placement: namespace_protection::default_placement(
            context.arguments.node_agents == FeatureToggle::Enabled,
        ),
        operator_namespace: operator_namespace.clone(),
        has_pair_keys: context.arguments.pair_keys == FeatureToggle::Enabled,
        group_namespaces: context.arguments.group_namespaces.clone(),
    })
}

async fn create_group(
    context: &Context,
    plan: &NamespaceProtection,
    names: &BTreeSet<String>,
) -> Result<(), Error> {
    let operator_namespace = &context.arguments.namespace;
    let home = context.cache.namespace(operator_namespace);
    let uid = home.and_then(|home| home.uid()).unwrap_or_default();
    let classes = Api::<StorageClass>::all(context.client.clone());
    let classes = classes.list(&ListParams::default()).await;
    let classes = classes.api_context(|| "list StorageClasses".to_owned())?;
    let has_class = namespace_protection::has_default_storage_class(&classes.items);
    if !has_class {
        tracing::info!("{}", namespace_protection::EMPTY_DIR_NOTE);
    }
    let [mut group, association] = plan.build_group_manifests(names, has_class, &uid);
    coverage::add_settings(&context.arguments.protect, &mut group["spec"]);
    // Create the SecurityAssociation only if it is missing. An earlier attempt may have created it
    // and then failed.
    if context.cache.associations.get(operator_namespace, DEFAULT_GROUP_NAME).is_none() {
        create_resource::<SecurityAssociation>(context, association).await?;
    }
    create_resource::<GetVpnGroup>(context, group).await
}

async fn protect_namespace(
    context: &Context,
    namespace: &PartialObjectMeta<Namespace>,
) -> Result<(), Error> {
    let name = namespace.name_any();
    let plan = read_plan(context).await?;
    let members = context.cache.members.in_namespace(&name);
    let mut problems =
        plan.check_prerequisites(&namespace.metadata, members.iter().map(AsRef::as_ref));
    let is_covered = context.arguments.coverage().covers(&name);
    // Nothing that appears in a covered namespace may keep it out. Its status reports a cycle.
    if !is_covered {
        coverage::scan_admission(context).await?;
        let group = GroupKey { namespace: &plan.group.namespace, name: DEFAULT_GROUP_NAME };
        problems.extend(context.cache.index.read(|view| find_webhook_cycles(view, &name, group)));
    } else if plan.existing.is_none() {
        return Ok(());
    } else if !context.cache.index.read(has_pair_keys) {
        problems.push(NO_PAIR_KEYS.to_owned());
    }
    if !problems.is_empty() {
        publish_problems(context, namespace, &NOT_PROTECTED, &problems).await;
        return Ok(());
    }
    let names = BTreeSet::from([name.clone()]);
    if plan.existing.is_none() {
        create_group(context, &plan, &names).await?;
    }
    patch_group(context, plan.build_allow_namespaces_patch(&names)).await?;
    let mut member = plan.build_group_member_manifest(&name);
    if is_covered {
        member["metadata"]["annotations"] = json!({ COVERED_ANNOTATION: "true" });
    }
    match create_resource::<GroupMember>(context, member).await {
        // Ignore a 409 (AlreadyExists) error. The previous reconcile created the GroupMember, and
        // the cache is stale.
        Err(Error::Kubernetes { source: kube::Error::Api(status), .. }) if status.code == 409 => {
            Ok(())
        }
        result => result,
    }
}

/// Publishes an Event inside the namespace itself, where its users can read it.
async fn publish_problems(
    context: &Context,
    namespace: &PartialObjectMeta<Namespace>,
    message: &'static Message,
    problems: &[String],
) {
    let mut subject = namespace.clone();
    subject.metadata.namespace = Some(namespace.name_any());
    context.events.log_and_publish(&subject, message, "Protect", &problems.join(". ")).await;
}

/// Reports the webhook cycles of namespaces in which a GroupMember selects all pods. A webhook may
/// be registered after its namespace was protected.
async fn report_webhook_cycles(context: &Context) {
    for member in context.cache.members.list(|it| it.spec.pod_selector == Some(Default::default()))
    {
        let name = member.namespace().unwrap_or_default();
        let group = GroupKey::from_member(&member);
        let cycles = context.cache.index.read(|view| find_webhook_cycles(view, &name, group));
        if let Some(namespace) = context.cache.namespace(&name)
            && labels::is_injection_enabled(namespace.labels())
            && !cycles.is_empty()
        {
            publish_problems(context, &namespace, &WEBHOOK_CYCLE, &cycles).await;
        }
    }
}

/// Removes a deleted namespace from the default group's `allowedNamespaces`. Otherwise a recreated
/// namespace would inherit access to the group.
async fn remove_from_allowed_namespaces(context: &Context, namespace: &str) -> Result<(), Error> {
    let group = context.cache.groups.get(&context.arguments.namespace, DEFAULT_GROUP_NAME);
    patch_group(
        context,
        group.and_then(|it| namespace_protection::build_disallow_namespace_patch(&it, namespace)),
    )
    .await
}

fn groups_api(context: &Context) -> Api<GetVpnGroup> {
    Api::namespaced(context.client.clone(), &context.arguments.namespace)
}

async fn patch_group(context: &Context, patch: Option<Value>) -> Result<(), Error> {
    let Some(patch) = patch else { return Ok(()) };
    let patched = kube_requests::merge_patch(&groups_api(context), DEFAULT_GROUP_NAME, patch).await;
    patched.map(drop).api_context(|| format!("change group {DEFAULT_GROUP_NAME}"))
}

async fn create_resource<K: NamespacedResource + Serialize>(
    context: &Context,
    object: Value,
) -> Result<(), Error> {
    let kind = K::kind(&());
    let object = serde_json::from_value::<K>(object).map_err(kube::Error::SerdeError);
    let object = object.api_context(|| format!("build a {kind}"))?;
    let namespace = object.namespace().unwrap_or_default();
    let name = object.name_any();
    let api = Api::<K>::namespaced(context.client.clone(), &namespace);
    let created = api.create(&PostParams::default(), &object).await;
    created.api_context(|| format!("create {kind} {namespace}/{name}"))?;
    tracing::info!(%kind, namespace, name, "created a resource for a protected namespace");
    Ok(())
}
