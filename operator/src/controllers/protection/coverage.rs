//! Labels the namespaces that the chart's `protect` values cover.

use std::collections::BTreeSet;

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicyBinding;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::cluster::coverage::CoveragePlanner;
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use operator_core::pods::namespace_protection::coverage::AdmissionScan;
use operator_core::pods::namespace_protection::webhooks::Webhooks;
use serde_json::{Value, json};

use crate::cli::ProtectArguments;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::merge_patch;

/// Reads the webhooks and the binding of the chart's policy into the index.
pub(super) async fn scan_admission(context: &Context) -> Result<(), Error> {
    let client = &context.client;
    let binding_name = context.arguments.protect.binding.as_ref();
    let all = ListParams::default();
    let listed = async {
        let mutating = Api::all(client.clone()).list(&all).await?;
        let validating = Api::all(client.clone()).list(&all).await?;
        Ok(Webhooks::new(mutating.items, validating.items))
    };
    let webhooks = match listed.await {
        // Roles that users wrote for an earlier release lack this permission.
        Err(kube::Error::Api(status)) if status.code == 403 && binding_name.is_none() => {
            Webhooks::default()
        }
        result => result.api_context(|| "list admission webhooks".to_owned())?,
    };
    let mut covered_since = None;
    if let Some(name) = binding_name {
        let bindings = Api::<ValidatingAdmissionPolicyBinding>::all(client.clone());
        covered_since = match bindings.get(name).await {
            // A change of the values takes away the permission together with the binding.
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => None,
            result => {
                let binding = result.api_context(|| format!("read the policy binding {name}"))?;
                binding.creation_timestamp()
            }
        };
    }
    context
        .cache
        .index
        .update(|index| index.set_admission(AdmissionScan { webhooks, covered_since }));
    Ok(())
}

/// Returns the namespaces that a new default group must allow, because they had joined an earlier
/// one. Returns `None` while the chart's policy is missing, as during an uninstallation.
pub(super) fn list_initial_namespaces(context: &Context) -> Option<BTreeSet<String>> {
    context.cache.index.read(|view| {
        view.admission()?.covered_since.as_ref()?;
        let mut names = view.watched_namespaces();
        names.retain(|name, _| {
            let members = &view.settings(name).catalog().members;
            view.options().coverage.covers(name) && members.get(DEFAULT_GROUP_MEMBER_NAME).is_some()
        });
        Some(names.into_keys().map(str::to_owned).collect())
    })
}

/// Sets the fields of a group's `spec` for which the chart has a value.
pub(super) fn add_settings(values: &ProtectArguments, spec: &mut Value) {
    if let Some(outsiders) = values.outsiders {
        spec["minimum"]["outsiders"] = json!(outsiders);
    }
    if let Some(limit) = values.outgoing_plaintext {
        spec["minimum"]["outgoingPlaintext"] = json!(limit);
    }
    if !values.cluster_networks.is_empty() {
        let networks = values.cluster_networks.iter();
        spec["clusterNetworks"] = networks.map(|network| network.trunc().to_string()).collect();
    }
}

pub(super) fn build_settings_patch(
    values: &ProtectArguments,
    group: &GetVpnGroup,
) -> Option<Value> {
    let minimum = group.spec.minimum.clone().unwrap_or_default();
    let mut spec = json!({});
    add_settings(values, &mut spec);
    let is_current = values.outsiders.is_none_or(|value| value == minimum.outsiders)
        && values.outgoing_plaintext.is_none_or(|value| value == minimum.outgoing_plaintext)
        && spec
            .get("clusterNetworks")
            .is_none_or(|value| *value == json!(group.spec.cluster_networks));
    (!is_current).then(|| json!({ "spec": spec }))
}

pub(super) async fn label_namespaces(context: &Context, group: &GetVpnGroup) -> Vec<Error> {
    let plan = || {
        context.cache.index.read(|view| {
            CoveragePlanner::new(view, group).map_or_else(Vec::new, |plan| plan.list_unlabelled())
        })
    };
    let has_binding = context
        .cache
        .index
        .read(|view| view.admission().is_some_and(|scan| scan.covered_since.is_some()));
    if has_binding && plan().is_empty() {
        return Vec::new();
    }
    // No change of values takes a label back, so it must not follow from an old scan.
    if let Err(error) = scan_admission(context).await {
        return vec![error];
    }
    let mut errors = Vec::new();
    for name in plan() {
        errors.extend(label_namespace(context, &name).await.err());
    }
    errors
}

async fn label_namespace(context: &Context, name: &str) -> Result<(), Error> {
    let is_unlabelled = |labels: &labels::Labels| {
        !labels.contains_key(labels::NAMESPACE_INJECTION_LABEL)
            && !labels.contains_key(crds::pod::RELEASED_LABEL)
    };
    let Some(namespace) =
        context.cache.namespace(name).filter(|found| is_unlabelled(found.labels()))
    else {
        return Ok(());
    };
    // With the version, it cannot overwrite the labels of `unprotect --now`.
    let patch = json!({ "metadata": {
        "resourceVersion": namespace.resource_version(),
        "labels": { labels::NAMESPACE_INJECTION_LABEL: labels::INJECTION_PROTECT },
    } });
    match merge_patch(&Api::<Namespace>::all(context.client.clone()), name, patch).await {
        // The watch brings the change, and another reconcile with it.
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
        result => {
            result.api_context(|| format!("label namespace {name}"))?;
            tracing::info!(namespace = name, "labelled a namespace that the chart covers");
            Ok(())
        }
    }
}
