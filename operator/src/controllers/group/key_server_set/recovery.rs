//! Recovers key servers with `emptyDir` volumes after a majority has lost its pods.

use crds::admin::client::ClientError;
use crds::admin::request::RecoverWithEvictions;
use kube::ResourceExt;
use operator_core::key_server::inputs::KeyServerInputs;
use operator_core::key_server::recovery::{RecoveryStep, plan_recovery};
use operator_core::key_server::rollout::RolloutGoal;
use operator_core::resources::group_sharing::key_server_owner_group_name;

use super::{KeyServerSetState, delete_pod};
use crate::controllers::shared_state::ControllerState;
use crate::error::{AdminResultExt as _, Error};

pub(super) async fn recover_lost_majority(
    state: &ControllerState,
    inputs: &KeyServerInputs,
    goal: &RolloutGoal,
    set_state: &KeyServerSetState,
) -> Result<(), Error> {
    let Some(step) = plan_recovery(goal, &set_state.set.observed) else {
        return Ok(());
    };
    let (RecoveryStep::RecoverFrom(ordinal) | RecoveryStep::Empty(ordinal)) = step;
    let Some(pod) = set_state.set.observed.pods.get(&ordinal) else {
        return Ok(());
    };
    if step == RecoveryStep::Empty(ordinal) {
        return delete_pod(state, inputs, ordinal, &pod.uid).await;
    }
    let clients = set_state.client.as_ref();
    let Some(survivor) = clients.and_then(|clients| clients.client_for_pod(ordinal, pod)) else {
        return Ok(());
    };
    let groups = state.context.cache.groups.in_namespace(&inputs.namespace);
    let evictions = groups.iter().filter_map(|group| {
        let owner = key_server_owner_group_name(group);
        let identities = &group.status.as_ref()?.evicted.as_ref()?.identities;
        (owner == inputs.group && !identities.is_empty())
            .then(|| (group.name_any(), identities.clone()))
    });
    let request = RecoverWithEvictions::new(false, evictions.collect());
    match survivor.recover_with_evictions(&request).await {
        Err(ClientError::Refused { body, .. }) => {
            tracing::debug!(pod = pod.name, reason = body.message, "no recovery");
        }
        result => {
            result.admin_context("recover from a lost majority")?;
            tracing::info!(
                namespace = inputs.namespace,
                pod = pod.name,
                "a majority of the key servers lost their data; recovering from this one"
            );
        }
    }
    Ok(())
}
