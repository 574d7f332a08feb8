//! SecurityAssociation controller: reports in the status whether the group accepted the
//! association.

use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::SecurityAssociation;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use operator_core::cluster::groups::describe_outdated_pods;
use operator_core::resources::association::{self, AssociationOutcome};
use operator_core::resources::group_sharing::GroupKey;

use super::shared_state::ControllerState;
use crate::backoff::with_jitter;
use crate::cache::shared_index::Reader;
use crate::error::Error;
use crate::status::{self, now};

/// Interval between periodic reconciles. A stale watch cache can cause a missed status update,
/// which the next periodic reconcile repairs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
pub(super) async fn reconcile(
    object: Arc<SecurityAssociation>,
    state: Arc<ControllerState>,
    reader: Arc<Reader>,
) -> Result<Action, Error> {
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let own = object.namespace().unwrap_or_default();
    let name = object.name_any();
    let context = &state.context;
    let validation = reader.read(|view| Arc::clone(view.settings(&own)));
    let results = validation.borrow_dependent();
    let namespace_validation = &results.validation;
    let own_rejection = namespace_validation.rejection("SecurityAssociation", &name);
    let group = object.spec.group_ref.name.as_str();
    let validation =
        namespace_validation.find_group_validation(group).map(|validation| &validation.outcome);
    let outcome = match (own_rejection, validation, results.policies.get(group)) {
        (Some(rejection), ..) => AssociationOutcome::Rejected(rejection),
        (_, Some(Ok(validated)), Some(Ok(policy))) => {
            let own = validated.warnings.iter().filter(|(object_name, _)| *object_name == name);
            let warnings = own.map(|(_, message)| message.clone()).collect();
            let needs_roster = object.spec.rules.iter().any(|rule| rule.between.is_some());
            let too_old = needs_roster.then(|| {
                reader.read(|view| {
                    describe_outdated_pods(view, GroupKey::from_group(validated.group))
                })
            });
            match too_old.flatten() {
                Some(message) => AssociationOutcome::MembersTooOld(message),
                None => AssociationOutcome::Accepted { policy, warnings },
            }
        }
        (_, Some(Ok(_)), Some(Err(error))) => {
            tracing::warn!(namespace = own, name, %error, "cannot build a policy");
            return Ok(Action::await_change());
        }
        (_, Some(Err(rejections)), _) if !rejections.is_empty() => {
            AssociationOutcome::GroupRejected(&rejections[0])
        }
        // Wait for the next watch event, because this SecurityAssociation is not in the watch cache
        // yet.
        _ => return Ok(Action::await_change()),
    };
    let previous = object.status.as_ref();
    let status = association::build_status(&object, &outcome, &now());
    if status::write_if_changed(context, &*object, previous, &status, "SecurityAssociation").await?
    {
        let notice = association::build_rejection_event(previous, &status);
        state.publish_events(&*object, notice).await;
    }
    Ok(Action::requeue(with_jitter(RESYNC_INTERVAL)))
}
