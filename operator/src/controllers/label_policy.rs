//! Keeps the fail-closed copy of the admission policy for namespaces that have lost their label.

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use kube::Api;
use kube::api::{Patch, PatchParams};
use operator_core::objects::labels;
use operator_core::pods::injection::{
    LABEL_POLICY, STRICT_LABEL_POLICY, WEBHOOK_CONFIGURATIONS, build_strict_label_policy,
};
use operator_core::resources::pod_selection::is_gateway;

use super::DEBOUNCE_INTERVAL;
use super::protection::{RESYNC_INTERVAL, RETRY_INTERVAL};
use crate::context::Context;
use crate::k8s::watch_store::{build_change_filter, wait_for_change};

pub(super) async fn reconcile_strict_copy(context: Context) {
    let mut members = context.cache.members.subscribe();
    let mut has_changed = build_change_filter(is_gateway);
    loop {
        let result = apply_strict_copy(&context).await;
        let delay = result.map_or_else(
            |error| {
                tracing::warn!(%error, "cannot update ValidatingAdmissionPolicy {STRICT_LABEL_POLICY}; retrying");
                match error {
                    // Roles that users wrote for an earlier release lack the permissions.
                    kube::Error::Api(status) if status.code == 403 => RESYNC_INTERVAL,
                    _ => RETRY_INTERVAL,
                }
            },
            |()| RESYNC_INTERVAL,
        );
        tokio::select! {
            () = wait_for_change(&mut members, &mut has_changed) => {}
            () = tokio::time::sleep(delay) => {}
        }
        tokio::time::sleep(DEBOUNCE_INTERVAL).await;
    }
}

async fn apply_strict_copy(context: &Context) -> kube::Result<()> {
    let api = Api::<ValidatingAdmissionPolicy>::all(context.client.clone());
    // The chart can be installed without its policies.
    let Some(policy) = api.get_opt(LABEL_POLICY).await? else {
        return Ok(());
    };
    let webhook = Api::all(context.client.clone()).get_opt(WEBHOOK_CONFIGURATIONS[0]).await?;
    let members = context.cache.members.all();
    let desired =
        build_strict_label_policy(&policy, webhook.as_ref(), members.iter().map(AsRef::as_ref));
    let existing = api.get_opt(STRICT_LABEL_POLICY).await?;
    if existing.is_none_or(|it| it.spec != desired.spec) {
        let parameters = PatchParams::apply(labels::FIELD_MANAGER).force();
        api.patch(STRICT_LABEL_POLICY, &parameters, &Patch::Apply(&desired)).await?;
    }
    Ok(())
}
