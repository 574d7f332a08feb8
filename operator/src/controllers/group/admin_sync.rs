//! Synchronizes a group with its primary key server through the admin API: pushes the policy and
//! signing keys, forwards rekey requests, and lists members.

use std::sync::Arc;

use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::request::{
    EvictRequest, RekeyRequest, SigningKeyImportRequest, SigningKeyRotationRequest,
};
use crds::admin::status::{GroupStatus, MemberRow};
use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GroupMember, SigningKeySource};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use operator_core::cluster::group::DesiredGroup;
use operator_core::cluster::group::sync::{
    PolicySync, Request, SyncOutcome, matches_stored_group, pending_rekey_request,
};
use operator_core::cluster::groups::RegisteredMembers;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::key_server::status::is_signing_key_rotation_due;
use operator_core::objects::names;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::{host, policy};

use super::key_server_set::KeyServerSetState;
use crate::context::Context;
use crate::controllers::shared_state::{CachedGroupState, ControllerState};
use crate::error::{AdminResultExt as _, Error};
use crate::host_records;
use crate::k8s::kube_requests;
use crate::status::now;

/// Entries of a signing key Secret: the encrypted PKCS#8 key in PEM, and its passphrase.
const SIGNING_KEY_ENTRY: &str = "key.pem";
const PASSPHRASE_ENTRY: &str = "passphrase";

/// Synchronizes a group with the primary key server (Raft leader).
///
/// Writes the group's new status to `servers`, and all other results to `outcome`. If a step
/// fails, `outcome` keeps the results of the earlier steps.
pub(super) async fn sync_group(
    state: &ControllerState,
    group: &GetVpnGroup,
    desired: &DesiredGroup,
    servers: &mut KeyServerSetState,
    group_state: &mut CachedGroupState,
    outcome: &mut SyncOutcome,
) -> Result<(), Error> {
    let key @ GroupKey { namespace, name } = GroupKey::from_group(group);
    let observed = &mut servers.set.observed;
    let primary = servers.client.as_ref().and_then(|client| client.client_for_primary(observed));
    let Some((ordinal, client)) = primary else {
        return Ok(());
    };
    // A leftover group would block a new one with the same name.
    if group.spec.key_servers_from.is_none()
        && let Some(server) = observed.servers.get_mut(&ordinal)
    {
        remove_stale_groups(state, key, &client, &mut server.groups).await;
    }
    // Start from the cached member list, so that it survives a failed request.
    outcome.rows = state.member_lists.get(namespace, name);
    let mut primary =
        PrimaryKeyServerSession { state, group, namespace, name, client, group_state };
    primary.sync_policy(desired.policy.as_ref(), observed, outcome).await?;
    let Some(view) = observed.find_group(name) else {
        outcome.rows = None;
        return Ok(());
    };
    outcome.signing_key_error = primary.sync_signing_key(view).await?;
    outcome.handled_rekey_request = primary.handle_rekey_request().await?;
    let listed = primary.list_members(view).await?;
    if let Some(formation) = observed.formation() {
        outcome.evicted = primary.list_evicted_members(formation, view).await?;
    }
    let mut rows = primary.report_terminated_member_pods(listed).await;
    let is_active = outcome.policy_active == Some(true);
    if let Some(allowed) = &desired.namespaces {
        rows = primary.evict_disallowed_members(rows, allowed, is_active).await?;
    }
    if is_active && let Some(access) = &desired.link {
        primary.follow_evictions(access, &rows).await?;
    }
    outcome.rows = Some(rows);
    Ok(())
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
    async fn sync_policy(
        &mut self,
        desired: Option<&GroupPolicy>,
        observed: &mut ObservedKeyServers,
        outcome: &mut SyncOutcome,
    ) -> Result<(), Error> {
        let context = &self.state.context;
        let key = GroupKey::from_group(self.group);
        let client = &self.client;
        let hosts = context.cache.list_hosts(self.group);
        let memory = &mut self.group_state.memory;
        let mut sync = PolicySync::new(self.group, desired, hosts, observed, memory);
        while let Some(request) = context
            .cache
            .index
            .read(|view| context.with_topic(key, |topic| sync.next_request(view, topic)))
        {
            match request {
                Request::ReadPolicy => {
                    let current = client.policy(key.name).await;
                    sync.handle_policy(
                        current.admin_context("read the policy of the key servers")?,
                    );
                }
                Request::PutPolicy(policy) => {
                    sync.handle_put(put_policy(context, client, &policy).await?);
                }
                Request::RestoreEvictions(identities) => {
                    restore_evictions(client, key.name, identities).await?;
                }
                Request::RetireHost(member) => {
                    retire_host(context, client, key.name, &member).await?;
                }
            }
        }
        sync.finish(outcome);
        Ok(())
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
        let namespace = self.namespace;
        let name = self.name;
        let now = runtime::clock::now();
        let memory = &mut self.group_state.memory;
        if memory.is_member_list_current(view, now)
            && let Some(rows) = self.state.member_lists.get(namespace, name)
        {
            return Ok(rows);
        }
        let listed = self.client.members(name).await.admin_context("list the members")?;
        memory.record_member_list(view, now);
        let keyed_by_name = |row: MemberRow| {
            (names::member_name_from_identity(&row.identity, namespace, name), row)
        };
        Ok(Arc::new(listed.into_iter().map(keyed_by_name).collect()))
    }
}

/// Returns the group's new status, or why the policy is invalid.
async fn put_policy(
    context: &Context,
    client: &Client,
    policy: &GroupPolicy,
) -> Result<Result<GroupStatus, String>, Error> {
    let status = match client.put_group(policy).await {
        Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::InvalidPolicy => {
            return Ok(Err(body.message));
        }
        other => other.admin_context("push the policy to the key servers")?,
    };
    let revision = policy::compute_revision_hash(policy);
    tracing::info!(group = policy.name, revision, "the key servers accepted the policy");
    context.metrics.policies_pushed.inc();
    Ok(Ok(status))
}

async fn restore_evictions(
    client: &Client,
    group: &str,
    identities: Vec<String>,
) -> Result<(), Error> {
    let members = identities.len();
    for member in identities {
        client.evict(group, &EvictRequest { member }).await.admin_context("restore evictions")?;
    }
    tracing::info!(
        group,
        members,
        "the key servers may have lost their state; reapplied the recorded evictions"
    );
    Ok(())
}

async fn retire_host(
    context: &Context,
    client: &Client,
    group: &str,
    object: &GroupMember,
) -> Result<(), Error> {
    for name in host::retired_names(object) {
        let member = format!("FQDN:{}", name.identity());
        tracing::info!(group, member, "evicting a removed host");
        client
            .evict(group, &EvictRequest { member })
            .await
            .admin_context("evict a removed host")?;
    }
    host_records::forget_retired(context, object).await
}

/// Removes each of the `groups` whose GetVpnGroup was deleted from the key servers of `host`. A
/// GetVpnGroup that only fails validation stays.
async fn remove_stale_groups(
    state: &ControllerState,
    host: GroupKey<'_>,
    client: &Client,
    groups: &mut Vec<GroupStatus>,
) {
    for group in std::mem::take(groups) {
        // Read the cache again, because the group may have been created after this reconcile
        // started.
        let object = state.context.cache.groups.get(host.namespace, &group.name);
        if object.is_some_and(|object| matches_stored_group(&object, host.name, group.group_id)) {
            groups.push(group);
        } else if let Err(error) = client.delete_group(&group.name).await {
            tracing::warn!(group = group.name, %error, "cannot remove a group; retrying");
            groups.push(group);
        } else {
            tracing::info!(group = group.name, "removed a group from the key servers");
        }
    }
}
