//! Synchronizes a group with its primary key server through the admin API: pushes the policy and
//! signing keys, forwards rekey requests, and lists members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::request::{RekeyRequest, SigningKeyImportRequest, SigningKeyRotationRequest};
use crds::admin::status::{GroupStatus, MemberRow};
use crds::policy::{GroupPolicy, Rule};
use crds::v1alpha1::{EvictedStatus, GetVpnGroup, SigningKeySource};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::key_server::status::{is_signing_key_rotation_due, truncate_rekey_annotation};
use operator_core::link::key_servers::Access;
use operator_core::objects::{labels, names};
use operator_core::resources::deletion::is_in_effect;
use operator_core::resources::policy;

use crate::controllers::shared_state::{CachedGroupState, ControllerState};
use crate::error::{AdminResultExt as _, Error};
use crate::k8s::kube_requests;
use crate::key_server_client::KeyServerClient;
use crate::pair_keys;
use crate::status::now;
use operator_core::cluster::groups::{RegisteredMembers, describe_outdated_pods};
use operator_core::resources::group_sharing::GroupKey;

/// Maximum age of the cached member list. The list is refetched earlier if the member count changes
/// or the group gets new keys.
const MEMBER_LIST_TTL: Duration = Duration::from_secs(60);
/// Entries of a signing key Secret: the encrypted PKCS#8 key in PEM, and its passphrase.
const SIGNING_KEY_ENTRY: &str = "key.pem";
const PASSPHRASE_ENTRY: &str = "passphrase";

/// The desired state of a group on its key servers.
#[derive(Clone, Copy)]
pub(super) struct DesiredGroup<'a> {
    /// The policy to push; `None` while the group's resources fail validation.
    pub(super) policy: Option<&'a GroupPolicy>,
    /// The namespaces from which members may register, or `None` if there is no restriction.
    pub(super) namespaces: Option<&'a BTreeSet<String>>,
    /// Present if the group is that of a link.
    pub(super) link: Option<&'a Access>,
}

/// The result of synchronizing a group with its primary key server.
#[derive(Default)]
pub(super) struct SyncOutcome {
    /// Whether the desired policy is active on the key servers; `None` if unknown, for example
    /// without a primary.
    pub(super) policy_active: Option<bool>,
    /// The error message if the policy was rejected.
    pub(super) policy_rejection: Option<String>,
    /// The registered members, keyed by lowercase host name.
    pub(super) rows: Option<Arc<RegisteredMembers>>,
    /// The value of the `getvpn.dev/rekey-requested-at` annotation, with which users request a
    /// rekey. Set once that rekey has been triggered, so that the group's status can record it.
    pub(super) handled_rekey_request: Option<String>,
    /// Condition reason and message if the signing key could not be imported from its Secret.
    pub(super) signing_key_error: Option<(&'static str, String)>,
    /// The evicted members, which are banned from registering again. `None` if the key servers
    /// could not list them.
    pub(super) evicted: Option<EvictedStatus>,
}

/// Synchronizes a group with the primary key server (Raft leader).
///
/// Writes the group's new status to `observed`, and all other results to `outcome`. If a step
/// fails, `outcome` keeps the results of the earlier steps.
pub(super) async fn sync_group(
    state: &ControllerState,
    group: &GetVpnGroup,
    desired: DesiredGroup<'_>,
    admin_client: &KeyServerClient,
    observed: &mut ObservedKeyServers,
    group_state: &mut CachedGroupState,
    outcome: &mut SyncOutcome,
) -> Result<(), Error> {
    let (namespace, name) = (group.namespace().unwrap_or_default(), group.name_any());
    let Some((ordinal, client)) = admin_client.client_for_primary(observed) else {
        return Ok(());
    };
    // Start from the cached member list, so that it survives a failed request.
    outcome.rows = state.member_lists.get(&namespace, &name);
    let mut primary = PrimaryKeyServerSession {
        state,
        group,
        namespace: &namespace,
        name: &name,
        client,
        group_state,
    };
    let server = observed.servers.get(&ordinal);
    let cluster_id = server.and_then(|server| server.formation.clone());
    // Key servers that lose their state also lose their evictions. They admit no member until those
    // are restored, even if this process stops halfway.
    if let Some(desired) = desired.policy
        && find_group_status(observed, ordinal, &name).is_none()
        && primary.has_evictions()
        && let PolicyPushOutcome::Accepted(view) =
            primary.push_policy(&desired.closed(), observed, None).await?
    {
        replace_group_status(observed, ordinal, *view);
    }
    if let Some(view) = find_group_status(observed, ordinal, &name) {
        primary.restore_evictions(cluster_id.as_deref(), view).await?;
        primary.evict_retired_hosts().await?;
    }
    if let Some(desired) = desired.policy {
        let pushed = primary
            .push_policy(desired, observed, find_group_status(observed, ordinal, &name))
            .await?;
        outcome.policy_active = Some(!matches!(pushed, PolicyPushOutcome::Rejected(_)));
        match pushed {
            PolicyPushOutcome::Unchanged => {}
            PolicyPushOutcome::Accepted(view) => replace_group_status(observed, ordinal, *view),
            PolicyPushOutcome::Rejected(message) => outcome.policy_rejection = Some(message),
        }
    }
    let Some(view) = find_group_status(observed, ordinal, &name).cloned() else {
        outcome.rows = None;
        return Ok(());
    };
    outcome.signing_key_error = primary.sync_signing_key(&view).await?;
    outcome.handled_rekey_request = primary.handle_rekey_request().await?;
    let listed = primary.list_members(&view).await?;
    outcome.evicted = primary.list_evicted_members(cluster_id, &view).await?;
    let mut rows = primary.report_terminated_member_pods(listed).await;
    if let Some(admitted) = desired.namespaces {
        let active = outcome.policy_active == Some(true);
        rows = primary.evict_disallowed_members(rows, admitted, active).await?;
    }
    if let Some(access) = desired.link.filter(|_| outcome.policy_active == Some(true)) {
        primary.follow_evictions(access, &rows).await?;
    }
    outcome.rows = Some(rows);
    Ok(())
}

fn find_group_status<'a>(
    observed: &'a ObservedKeyServers,
    ordinal: usize,
    name: &str,
) -> Option<&'a GroupStatus> {
    let server = observed.servers.get(&ordinal)?;
    server.groups.iter().find(|group| group.name == name)
}

fn replace_group_status(observed: &mut ObservedKeyServers, ordinal: usize, view: GroupStatus) {
    if let Some(server) = observed.servers.get_mut(&ordinal) {
        server.groups.retain(|group| group.name != view.name);
        server.groups.push(view);
    }
}

enum PolicyPushOutcome {
    Unchanged,
    /// The key servers accepted the policy and returned this group status.
    Accepted(Box<GroupStatus>),
    Rejected(String),
}

/// Admin API operations for one group on its primary key server.
pub(super) struct PrimaryKeyServerSession<'a> {
    pub(super) state: &'a ControllerState,
    pub(super) group: &'a GetVpnGroup,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) client: Client,
    pub(super) group_state: &'a mut CachedGroupState,
}

impl PrimaryKeyServerSession<'_> {
    /// Sends the policy to the key servers, unless it is already active.
    async fn push_policy(
        &mut self,
        desired: &GroupPolicy,
        observed: &ObservedKeyServers,
        view: Option<&GroupStatus>,
    ) -> Result<PolicyPushOutcome, Error> {
        let revision = policy::compute_revision_hash(desired);
        let mut current = None;
        if let Some(view) = view {
            let active = Some((view.policy_revision, revision.clone()));
            if self.group_state.active_policy == active {
                return Ok(PolicyPushOutcome::Unchanged);
            }
            let policy = self.client.policy(&desired.name).await;
            let policy = policy.admin_context("read the policy of the key servers")?;
            if policy == *desired {
                self.group_state.active_policy = active;
                return Ok(PolicyPushOutcome::Unchanged);
            }
            current = Some(policy);
        }
        // A change that waits must not hold back others, such as a narrower authorization.
        let (reason, interim) = if let Some(reason) = self.check_roster(desired, current.as_ref()) {
            let with_previous_rules = |current: &GroupPolicy| {
                let mut policy = desired.clone();
                policy.security_associations = current.security_associations.clone();
                policy
            };
            (reason, current.as_ref().map(with_previous_rules))
        } else if let Some(reason) = self.check_pair_keys(desired, current.as_ref(), observed) {
            let with_previous_keying = |current| policy::with_previous_keying(desired, current);
            (reason, current.as_ref().map(with_previous_keying))
        } else {
            return self.put_policy(desired).await;
        };
        if interim != current
            && let Some(interim) = interim
            && let PolicyPushOutcome::Rejected(cause) = self.put_policy(&interim).await?
        {
            return Ok(PolicyPushOutcome::Rejected(format!("{reason}; {cause}")));
        }
        Ok(PolicyPushOutcome::Rejected(reason))
    }

    /// Returns why the group's first rule between members must wait.
    fn check_roster(&self, desired: &GroupPolicy, current: Option<&GroupPolicy>) -> Option<String> {
        let needs_roster = |policy: &GroupPolicy| policy.rules().any(Rule::is_between_members);
        if !needs_roster(desired) || current.is_some_and(needs_roster) {
            return None;
        }
        (self.state.context.cache.index)
            .read(|view| describe_outdated_pods(view, GroupKey::from_group(self.group)))
    }

    /// Returns why the group's switch to pair keys must wait.
    fn check_pair_keys(
        &self,
        desired: &GroupPolicy,
        current: Option<&GroupPolicy>,
        observed: &ObservedKeyServers,
    ) -> Option<String> {
        let has_pairs = |policy: &GroupPolicy| policy.pair_associations().next().is_some();
        if !has_pairs(desired) || current.is_some_and(has_pairs) {
            return None;
        }
        // Key servers refuse older members that register later, so a new group need not wait.
        let members = || {
            current.and_then(|_| pair_keys::check_members(&self.state.context, self.group).err())
        };
        (pair_keys::check_key_servers(observed, current.is_none()).err()).or_else(members)
    }

    async fn put_policy(&mut self, desired: &GroupPolicy) -> Result<PolicyPushOutcome, Error> {
        let revision = policy::compute_revision_hash(desired);
        let view = match self.client.put_group(desired).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::InvalidPolicy => {
                return Ok(PolicyPushOutcome::Rejected(body.message));
            }
            other => other.admin_context("push the policy to the key servers")?,
        };
        tracing::info!(group = desired.name, revision, "the key servers accepted the policy");
        self.state.context.metrics.policies_pushed.inc();
        self.group_state.active_policy = Some((view.policy_revision, revision));
        Ok(PolicyPushOutcome::Accepted(Box::new(view)))
    }

    /// Imports the signing key from its Secret, or rotates a generated key when due. Returns a
    /// condition reason and message if the Secret cannot be used.
    async fn sync_signing_key(
        &mut self,
        view: &GroupStatus,
    ) -> Result<Option<(&'static str, String)>, Error> {
        let desired = &self.group.spec.rekey.signing_key;
        if desired.source == SigningKeySource::Generated {
            self.rotate_signing_key_if_due(view).await?;
        }
        let (SigningKeySource::Secret, Some(reference)) = (desired.source, &desired.secret_ref)
        else {
            return Ok(None);
        };
        let client = &self.state.context.client;
        let found =
            kube_requests::read::<Secret>(client, "Secret", self.namespace, &reference.name)
                .await?;
        let Some(secret) = found else {
            let message = format!(
                "Secret `{}` does not exist; create it with `{SIGNING_KEY_ENTRY}` (encrypted PKCS#8) and `{PASSPHRASE_ENTRY}`",
                reference.name
            );
            return Ok(Some(("SecretNotFound", message)));
        };
        let version = secret.resource_version();
        // During a rotation, the key servers hold both an old and a new signing key. Use the new
        // key to check whether the Secret has already been imported.
        let current = view.next_signing_key.as_ref().or(view.signing_key.as_ref());
        let fingerprint = current.map(|key| key.fingerprint.clone());
        let seen = Some((version, fingerprint));
        if self.group_state.signing_key == seen {
            return Ok(None);
        }
        let read_entry = |entry| crate::ca::read_secret_entry(&secret, entry);
        let (Some(pem), Some(passphrase)) =
            (read_entry(SIGNING_KEY_ENTRY), read_entry(PASSPHRASE_ENTRY))
        else {
            let message = format!(
                "Secret `{}` needs the entries `{SIGNING_KEY_ENTRY}` (encrypted PKCS#8 in PEM) and `{PASSPHRASE_ENTRY}`",
                reference.name
            );
            return Ok(Some(("InvalidSecret", message)));
        };
        let request = SigningKeyImportRequest {
            label: reference.name.clone(),
            encrypted_pem: pem.to_string(),
            passphrase: passphrase.trim_end_matches(['\r', '\n']).to_owned(),
            // Never overwrite a signing key. The import fails if a different key already has the
            // same name.
            overwrite: false,
        };
        match self.client.import_signing_key(self.name, &request).await {
            Err(ClientError::Refused { body, .. })
                if body.code == ErrorCode::SigningKeyConflict =>
            {
                Ok(Some(("SecretConflict", body.message)))
            }
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::InvalidSigningKey => {
                Ok(Some(("InvalidSecret", body.message)))
            }
            other => {
                let key = other.admin_context("import the signing key")?;
                self.group_state.signing_key =
                    seen.map(|(version, _)| (version, Some(key.fingerprint)));
                Ok(None)
            }
        }
    }

    /// Rotates an auto-generated signing key once it is older than `rotationPeriodDays`. The age is
    /// measured from the time that the key was first recorded in the group's status.
    async fn rotate_signing_key_if_due(&self, view: &GroupStatus) -> Result<(), Error> {
        let status = self.group.status.as_ref();
        let recorded = status.and_then(|status| status.signing_key.as_ref());
        let days = self.group.spec.rekey.signing_key.rotation_period_days;
        let current_fingerprint = view.signing_key.as_ref().map(|key| &*key.fingerprint);
        let rotation_in_progress = view.next_signing_key.is_some();
        if rotation_in_progress
            || !recorded.is_some_and(|recorded| {
                is_signing_key_rotation_due(recorded, days, current_fingerprint, &now())
            })
        {
            return Ok(());
        }
        let request = SigningKeyRotationRequest::default();
        let rotated = self.client.rotate_signing_key(self.name, &request).await;
        let key = rotated.admin_context("rotate the signing key")?;
        tracing::info!(
            group = self.name,
            label = key.label,
            fingerprint = key.fingerprint,
            "the signing key reached its maximum age and is rotated"
        );
        Ok(())
    }

    /// Triggers one rekey when the `getvpn.dev/rekey-requested-at` annotation changes. Returns the
    /// annotation value if it still has to be recorded in the group's status.
    async fn handle_rekey_request(&mut self) -> Result<Option<String>, Error> {
        let Some(request) = pending_rekey_request(self.group) else {
            return Ok(None);
        };
        // Skip the rekey if this process has already handled the same annotation value. Otherwise a
        // failed status update would cause a second rekey.
        if self.group_state.rekey_request.as_ref() != Some(&request) {
            let result = self.client.rekey(self.name, &RekeyRequest::default()).await;
            result.admin_context("request a rekey")?;
            self.group_state.rekey_request = Some(request.clone());
        }
        Ok(Some(request))
    }

    /// Returns the registered members, from the cache if possible. Refetches the list if it has
    /// expired, the member count has changed, or the group has new keys.
    async fn list_members(&mut self, view: &GroupStatus) -> Result<Arc<RegisteredMembers>, Error> {
        let (namespace, name) = (self.namespace, self.name);
        let now = runtime::clock::now();
        let last_listing = self.group_state.last_member_listing;
        let fresh = last_listing.is_some_and(|(at, count, generation)| {
            now.duration_since(at) < MEMBER_LIST_TTL
                && count == view.members
                && generation == view.generation
        });
        if fresh && let Some(rows) = self.state.member_lists.get(namespace, name) {
            return Ok(rows);
        }
        let listed = self.client.members(name).await.admin_context("list the members")?;
        self.group_state.last_member_listing = Some((now, view.members, view.generation));
        self.group_state.evicted = None;
        let keyed_by_name = |row: MemberRow| {
            (names::member_name_from_identity(&row.identity, namespace, name), row)
        };
        Ok(Arc::new(listed.into_iter().map(keyed_by_name).collect()))
    }
}

/// Returns the value of the `getvpn.dev/rekey-requested-at` annotation, or `None` if it is absent
/// or already handled.
fn pending_rekey_request(group: &GetVpnGroup) -> Option<String> {
    let request =
        truncate_rekey_annotation(group.annotations().get(labels::REKEY_REQUESTED_AT_ANNOTATION)?);
    let status = group.status.as_ref();
    let handled = status.and_then(|status| status.last_handled_rekey_request.as_ref());
    (handled != Some(&request)).then_some(request)
}

/// Removes stale groups from the key servers and from `observed`. A group is stale if its
/// GetVpnGroup was deleted. A GetVpnGroup that only fails validation is not stale.
pub(super) async fn remove_stale_groups(
    state: &ControllerState,
    namespace: &str,
    host: &str,
    admin_client: &KeyServerClient,
    observed: &mut ObservedKeyServers,
) {
    let Some((ordinal, client)) = admin_client.client_for_primary(observed) else {
        return;
    };
    let Some(server) = observed.servers.get_mut(&ordinal) else {
        return;
    };
    let mut removed: Vec<String> = Vec::new();
    for group in &server.groups {
        // Read the cache again, because the group may have been created after this reconcile
        // started.
        let object = state.context.cache.groups.get(namespace, &group.name);
        if object.is_some_and(|object| matches_stored_group(&object, host, group.group_id)) {
            continue;
        }
        match client.delete_group(&group.name).await {
            Ok(()) => {
                tracing::info!(group = group.name, "removed a group from the key servers");
                removed.push(group.name.clone());
            }
            Err(error) => {
                tracing::warn!(group = group.name, %error, "cannot remove a group; retrying");
            }
        }
    }
    server.groups.retain(|group| !removed.contains(&group.name));
}

/// Returns whether a group stored on the key servers belongs to the GetVpnGroup `object`.
/// `group_id` is the stored group's ID. `host` names the GetVpnGroup that owns the key servers.
///
/// Comparing names is not enough, because retained volumes may still hold a deleted group with the
/// same name. Group IDs are immutable, so a different ID means a different group.
fn matches_stored_group(object: &GetVpnGroup, host: &str, group_id: u32) -> bool {
    let from = object.spec.key_servers_from.as_ref();
    is_in_effect(&object.metadata)
        && u32::try_from(object.spec.group_id) == Ok(group_id)
        && (object.name_any() == host || from.is_some_and(|from| from.group_ref.name == host))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_support::fixtures::group;

    #[test]
    fn recreated_group_with_new_id_does_not_match_old_group() {
        let host = group("host", &json!({ "groupID": 1, "keyServers": {} }));
        assert!(matches_stored_group(&host, "host", 1));
        assert!(!matches_stored_group(&host, "host", 2));
        let from = json!({ "groupRef": { "name": "host" } });
        let guest = group("guest", &json!({ "groupID": 2, "keyServersFrom": from }));
        assert!(matches_stored_group(&guest, "host", 2));
        assert!(!matches_stored_group(&guest, "other", 2));
    }
}
