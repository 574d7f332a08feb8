//! Builds the configuration of a gateway or VM from the watch caches.

use axum::http::StatusCode;
use crds::enrolment::{SubscribedGroup, SubscriptionSettings, WatchResponse};
use crds::host::HostSettings;
use operator_core::migration::pods::denies_non_members;
use operator_core::pods::member_configuration::{PodIdentity, build_joined_host_config};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;

use super::change_notifier::{ChangeScope, ChangeSubscription};
use super::host_caller::AuthenticatedHost;
use super::member_config::{
    PodConfiguration, add_feed_settings, find_key_server_owner, replicates_multicast,
    resolve_group_membership,
};
use super::{EnrolmentError, EnrolmentState};
use crate::cache::sharing;

/// Builds the configuration, and subscribes to changes in the objects that it reads.
pub(super) fn build(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedHost,
    subscription: &mut ChangeSubscription,
) -> Result<PodConfiguration, EnrolmentError> {
    let (cache, namespace) = (&enrolment.context.cache, &caller.name.namespace);
    subscription.subscribe(ChangeScope::Settings(namespace.clone()));
    let member = caller.member(&enrolment.context)?;
    let key = GroupKey::from_member(&member);
    let (Some(spec), Some(_), Some(group)) = (
        &member.spec.host,
        host::status(&member),
        sharing::find_group(cache, key).filter(|_| key.namespace == namespace),
    ) else {
        return Err(EnrolmentError::service_unavailable(
            "the host's GroupMember is not accepted; see its conditions",
        ));
    };
    if replicates_multicast(&group) {
        for name in sharing::group_namespaces(cache, &group) {
            subscription.subscribe(ChangeScope::Namespace(name));
        }
    }
    let owner = find_key_server_owner(cache, &group)?;
    let membership = resolve_group_membership(enrolment, &member, &group, &owner, &|_| Vec::new())?;
    let (name, addresses) = (&caller.name.unique_name(), host::addresses(&member));
    let mut response = build_joined_host_config(
        PodIdentity {
            name,
            namespace,
            addresses: &addresses,
        },
        &membership,
    )
    .map_err(|error| EnrolmentError::service_unavailable(error.to_string()))?;
    let groups = vec![SubscribedGroup {
        group_id: group.spec.group_id.cast_unsigned(),
        name: key.to_string(),
    }];
    let settings = SubscriptionSettings {
        groups: groups.clone(),
        namespace: namespace.clone(),
        addresses,
        is_migrating: member.migration().is_some_and(|it| it.from.is_some()),
        denies_outsiders: member.migration().is_some() && denies_non_members(&member),
        host: Some(HostSettings {
            addresses: host::networks(&member),
            pod_networks: host::parse_networks(&spec.pod_networks),
            certificate_seconds: spec.certificate_seconds,
        }),
        ..SubscriptionSettings::default()
    };
    add_feed_settings(&mut response, settings);
    let mut issuer = (*group).clone();
    let certificates = issuer
        .spec
        .authentication
        .certificate
        .get_or_insert_default();
    certificates.duration_seconds = certificates.duration_seconds.min(spec.certificate_seconds);
    Ok(PodConfiguration {
        response,
        certificate_groups: vec![issuer],
        groups,
    })
}

/// Waits until a host's configuration differs from `revision`.
pub(super) async fn next_configuration(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedHost,
    revision: &str,
) -> Result<WatchResponse, EnrolmentError> {
    let mut subscription = enrolment.changes.new_subscription();
    loop {
        match build(enrolment, caller, &mut subscription) {
            Ok(it) if !it.response.matches_revision(revision) => return Ok(it.response),
            Err(rejection) if rejection.status != StatusCode::SERVICE_UNAVAILABLE => {
                return Err(rejection);
            }
            _ => subscription.changed().await,
        }
    }
}
