//! Creates and deletes the companions of NetworkPolicies.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::Api;
use kube::api::DeleteParams;
use operator_core::cluster::companions::plan_companions;
use operator_core::pods::network_policies::OperatorPods;

use super::protection::log_errors_and_choose_delay;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::apply::Applier;
use crate::k8s::kube_requests;

pub(super) async fn reconcile_companions(context: Context, applier: Applier) {
    let context = &context;
    let applier = &applier;
    let operator = OperatorPods {
        namespace: &context.arguments.namespace,
        port: context.arguments.enrolment_listen.port(),
    };
    let reconcile = |namespace: String| async move {
        let (plan, reads) =
            context.cache.index.track(|view| plan_companions(view, &namespace, operator));
        let mut errors = Vec::new();
        for (companion, existing) in plan.desired {
            match applier.apply_if_changed(&companion, existing.as_ref()).await {
                // Leave a user's NetworkPolicy with the same name untouched.
                Ok(_) | Err(Error::NameConflict(_)) => {}
                Err(error) => errors.push(error),
            }
        }
        let api = Api::<NetworkPolicy>::namespaced(context.client.clone(), &namespace);
        for policy in plan.obsolete {
            let name = policy.name.unwrap_or_default();
            let deleted =
                kube_requests::delete(&api, &name, policy.uid, DeleteParams::default()).await;
            errors.extend(
                deleted.api_context(|| format!("delete NetworkPolicy {namespace}/{name}")).err(),
            );
        }
        (reads, (!errors.is_empty()).then(|| log_errors_and_choose_delay(&errors)))
    };
    context.cache.index.for_each_changed_namespace(reconcile).await;
}
