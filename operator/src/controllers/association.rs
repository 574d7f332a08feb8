//! SecurityAssociation controller: reports in the status whether the group accepted the
//! association.

use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::SecurityAssociation;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use operator_core::association::{self, Outcome};

use super::shared_state::Worker;
use crate::backoff::about;
use crate::error::Error;
use crate::group_pods;
use crate::status::{self, now};

/// Interval between periodic status checks. A status update may have been skipped because the watch
/// cache was stale.
const PERIOD: Duration = Duration::from_secs(300);
/// Requeue interval while the association waits for outdated member pods to restart.
const RETRY: Duration = Duration::from_secs(5);

pub(super) async fn reconcile(
    object: Arc<SecurityAssociation>,
    worker: Arc<Worker>,
) -> Result<Action, Error> {
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let (own, name) = (object.namespace().unwrap_or_default(), object.name_any());
    let context = &worker.context;
    let judged = context.judgements.within(&context.stores, &own);
    let findings = judged.borrow_dependent();
    let judgement = &findings.judgement;
    let refused = judgement.rejection("SecurityAssociation", &name);
    let group = object.spec.group_ref.name.as_str();
    let judged = judgement.find(group).map(|judged| &judged.outcome);
    let outcome = match (refused, judged, findings.policies.get(group)) {
        (Some(rejection), ..) => Outcome::Rejected(rejection),
        (_, Some(Ok(validated)), Some(Ok(policy))) => {
            let own = validated.warnings.iter().filter(|(of, _)| *of == name);
            let warnings = own.map(|(_, message)| message.clone()).collect();
            let needs_roster = object.spec.rules.iter().any(|rule| rule.between.is_some());
            let too_old =
                needs_roster.then(|| group_pods::without_roster(context, validated.group));
            match too_old.flatten() {
                Some(message) => Outcome::MembersTooOld(message),
                None => Outcome::Accepted { policy, warnings },
            }
        }
        (_, Some(Ok(_)), Some(Err(error))) => {
            tracing::warn!(namespace = own, name, %error, "cannot build a policy");
            return Ok(Action::await_change());
        }
        (_, Some(Err(rejections)), _) if !rejections.is_empty() => {
            Outcome::GroupNotServed(&rejections[0])
        }
        // The watch cache does not have the object yet. Its watch event will trigger another
        // reconcile.
        _ => return Ok(Action::await_change()),
    };
    let before = object.status.as_ref();
    let status = association::status(&object, &outcome, &now());
    if status::write(context, &*object, before, &status, "SecurityAssociation").await? {
        let notice = association::notice(before, &status);
        worker.emit(&*object, notice).await;
    }
    let waits = matches!(outcome, Outcome::MembersTooOld(_));
    Ok(Action::requeue(about(if waits { RETRY } else { PERIOD })))
}
