//! Computes a group's status: its conditions and summaries of its key servers, members, policy and
//! keys.

mod availability;
mod group_conditions;
mod keys;
mod status_inputs;

use crds::admin::status::{GroupStatus, ServerRole};
use crds::v1alpha1::{
    GetVpnGroupStatus, KeyServerPeer, KeyServerRole, KeyServerState, KeyServersStatus, KeysStatus,
    MembersStatus, Ordinal, PolicyStatus, SenderIdsStatus, SigningKeyStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::inputs::MAX_REPLICAS;
use super::observed_state::{ObservedKeyServers, PodState};
use crate::objects::conditions::{
    CONDITION_READY, ConditionStatus, ConditionUpdate, build_conditions, find_condition,
    is_condition_true, time_from_millis, truncate_to_seconds,
};
use crate::objects::{fingerprint, labels};
use crate::resources::group_sharing;
use crate::resources::policy::PolicySummary;

pub use availability::{
    CONDITION_KEY_SERVERS_AVAILABLE, REASON_QUORUM_AT_RISK, REASON_QUORUM_LOST,
};
pub use group_conditions::{
    CONDITION_MEMBERS_NEWER_THAN_KEY_SERVERS, CONDITION_ORPHANED_PODS, CONDITION_POLICY_ACCEPTED,
};
pub use keys::{CONDITION_KEYS_CURRENT, CONDITION_SIGNING_KEY_READY, REASON_KEY_SERVER_MISMATCH};
pub use status_inputs::{GroupStatusInputs, KeyServerSetInfo, MemberCounts, PermanentFailure};

/// Reason shared by several conditions while a group is being set up.
pub const REASON_PROVISIONING: &str = "Provisioning";

/// Tolerance for clock jitter in the times of `status.keys`, in seconds. Changes within this
/// tolerance are ignored.
const NEXT_REKEY_TOLERANCE_SECONDS: i64 = 15;

/// Maximum length of `status.lastHandledRekeyRequest`, in characters.
const MAX_REKEY_REQUEST_LEN: usize = 256;

/// Maximum number of entries in `status.namespaces`.
const MAX_NAMESPACES_IN_STATUS: usize = 1000;

pub fn compute_status(inputs: &GroupStatusInputs<'_>) -> GetVpnGroupStatus {
    compute_status_with_conditions(inputs, Vec::new())
}

/// Computes a group's status and adds `extra_conditions`.
///
/// If a computed and an extra condition have the same type, the computed one is kept. The exception
/// is a computed `Ready=True`, which the extra condition overrides.
pub fn compute_status_with_conditions(
    inputs: &GroupStatusInputs<'_>,
    extra_conditions: Vec<ConditionUpdate>,
) -> GetVpnGroupStatus {
    let previous = inputs.previous.cloned().unwrap_or_default();
    let generation = inputs.group.metadata.generation.unwrap_or(0);
    let now = truncate_to_seconds(&inputs.now);
    let mut updates = group_conditions::compute_conditions(inputs);
    for update in extra_conditions {
        match updates.iter_mut().find(|it| it.kind == update.kind) {
            Some(old) if old.kind == CONDITION_READY && old.status == ConditionStatus::True => {
                *old = update
            }
            Some(_) => {}
            None => updates.push(update),
        }
    }
    let key_server_view = inputs.group_status_from_primary();
    GetVpnGroupStatus {
        on_deletion: Some(crds::v1alpha1::OnGroupDeletion::WaitForPods),
        links: previous.links.clone(),
        health: previous.health,
        known_pod_families: previous.known_pod_families,
        skipped_namespaces: previous.skipped_namespaces,
        observed_generation: generation,
        conditions: build_conditions(&updates, &previous.conditions, generation, &now),
        key_servers: build_key_servers_status(inputs, previous.key_servers.as_ref()),
        members: Some(build_members_status(inputs, previous.members.as_ref())),
        sender_ids: match key_server_view {
            Some(view) => Some(SenderIdsStatus {
                used: saturating_json_int(view.sender_ids_used),
                capacity: saturating_json_int(view.sender_ids_capacity),
            }),
            None => previous.sender_ids,
        },
        policy: inputs
            .policy
            .as_ref()
            .map(|it| {
                build_policy_status(
                    it,
                    inputs.policy_active == Some(true),
                    previous.policy.as_ref(),
                )
            })
            .or(previous.policy),
        migration: previous.migration,
        flow_announcements: previous.flow_announcements,
        allowed_protocols: previous.allowed_protocols,
        ip_blocks: previous.ip_blocks,
        keys: match key_server_view {
            Some(view) => Some(build_keys_status(view, previous.keys.as_ref(), &now)),
            None => previous.keys,
        },
        signing_key: match key_server_view.and_then(|view| view.signing_key.as_ref()) {
            Some(key) => Some(build_signing_key_status(key, previous.signing_key.as_ref(), &now)),
            None => previous.signing_key,
        },
        pod_selectors: inputs.pod_selectors.clone(),
        namespaces: group_sharing::was_ever_shared_across_namespaces(inputs.group).then(|| {
            let namespaces = inputs.members.namespaces.iter();
            namespaces.take(MAX_NAMESPACES_IN_STATUS).cloned().collect()
        }),
        encrypted_namespaces: previous.encrypted_namespaces,
        enforcement: previous.enforcement,
        interruptions: previous.interruptions,
        admissions: Some(inputs.members.admissions.clone()),
        evicted: inputs.evicted.clone().or(previous.evicted),
        last_handled_rekey_request: inputs
            .handled_rekey_request
            .clone()
            .or(previous.last_handled_rekey_request),
    }
}

/// Returns whether the key servers have ever elected a Raft leader, according to `status`.
pub fn was_bootstrapped(status: &GetVpnGroupStatus) -> bool {
    let key_servers = status.key_servers.as_ref();
    key_servers.is_some_and(|key_servers| key_servers.term.is_some())
}

/// Returns the Raft cluster ID to store in the group's status, and the number of times that the
/// Raft state has been lost.
///
/// Key servers that lose all state bootstrap a cluster with a new ID. A new ID alone does not prove
/// a loss, because one server may just have an empty or wrong volume. A loss is counted once the
/// new cluster serves the group and no key server reports the old ID.
fn raft_cluster_id_and_loss_count(
    inputs: &GroupStatusInputs<'_>,
    previous: Option<&KeyServersStatus>,
) -> (Option<String>, i32) {
    let known_id = previous.and_then(|previous| previous.formation.clone());
    let lost = previous.map_or(0, |previous| previous.formations_lost);
    let observed = inputs.host.as_ref().map(|host| host.observed);
    let mut reported = observed
        .into_iter()
        .flat_map(|observed| observed.servers.values())
        .filter_map(|server| server.formation.as_ref());
    let served = inputs.group_status_from_primary().is_some_and(|view| view.signing_key.is_some());
    if !served || reported.any(|reported| known_id.as_ref() == Some(reported)) {
        return (known_id, lost);
    }
    let primary = observed.and_then(ObservedKeyServers::primary);
    match primary.and_then(|(_, primary)| primary.formation.clone()) {
        None => (known_id, lost),
        Some(current) => {
            let newly_lost = i32::from(known_id.is_some());
            (Some(current), lost.saturating_add(newly_lost))
        }
    }
}

fn build_key_servers_status(
    inputs: &GroupStatusInputs<'_>,
    previous: Option<&KeyServersStatus>,
) -> Option<KeyServersStatus> {
    let host = inputs.host.as_ref()?;
    let observed = host.observed;
    let cluster = observed.raft_cluster(host.group);
    let is_primary = |ordinal| {
        let primary = cluster.as_ref().and_then(|it| it.primary);
        primary.is_none_or(|primary| primary == ordinal)
    };
    let pods = observed.pods.range(..MAX_REPLICAS);
    let peers: Vec<KeyServerPeer> = pods
        .map(|(ordinal, pod)| {
            let member = cluster.as_ref().and_then(|it| it.member(*ordinal));
            let response = observed.servers.get(ordinal);
            let role = match (response.map(|response| response.role), member) {
                (Some(ServerRole::Primary), _) if is_primary(*ordinal) => KeyServerRole::Primary,
                (_, Some(member)) if member.voter => KeyServerRole::Secondary,
                (_, Some(_)) => KeyServerRole::Learner,
                (_, None) => last_known_role(previous, *ordinal),
            };
            KeyServerPeer {
                ordinal: Ordinal(saturating_i32(*ordinal)),
                role,
                state: match (response, pod.state) {
                    (Some(_), _) => KeyServerState::Up,
                    (None, PodState::NotRunning) => KeyServerState::Down,
                    (None, _) if pod.deleting => KeyServerState::Down,
                    (None, _) => KeyServerState::Unknown,
                },
                address: pod.address.map(|address| address.to_string()),
                version: response.map(|response| response.version.clone()),
                registered: inputs
                    .members
                    .by_key_server
                    .get(&pod.name)
                    .map_or(0, |count| saturating_i32(*count)),
            }
        })
        .collect();
    let ready = observed.ready_count();
    let (formation, formations_lost) = raft_cluster_id_and_loss_count(inputs, previous);
    Some(KeyServersStatus {
        formation,
        formations_lost,
        replicas: saturating_i32(observed.pods.len().min(8)),
        ready: saturating_i32(ready.min(8)),
        summary: format!("{ready}/{}", host.replicas),
        selector: format!(
            "{}={},{}={}",
            labels::GROUP_LABEL,
            host.group,
            labels::ROLE_LABEL,
            labels::ROLE_KEY_SERVER
        ),
        primary: cluster.as_ref().map(|cluster| cluster.primary_name.clone()),
        term: cluster
            .map(|cluster| saturating_json_int(cluster.term))
            .or_else(|| previous.and_then(|previous| previous.term)),
        peers,
    })
}

/// Returns a key server's role according to the previous status.
fn last_known_role(previous: Option<&KeyServersStatus>, ordinal: usize) -> KeyServerRole {
    let before = previous.and_then(|previous| {
        let mut peers = previous.peers.iter();
        peers.find(|peer| peer.ordinal.0 == saturating_i32(ordinal))
    });
    match before.map(|peer| peer.role) {
        // Downgrade a previous `Primary` role to `Secondary`. The key server may no longer be the
        // Raft leader.
        Some(KeyServerRole::Primary | KeyServerRole::Secondary) => KeyServerRole::Secondary,
        Some(KeyServerRole::Learner) | None => KeyServerRole::Learner,
    }
}

fn build_members_status(
    inputs: &GroupStatusInputs<'_>,
    previous: Option<&MembersStatus>,
) -> MembersStatus {
    let members = &inputs.members;
    let registered = match (inputs.group_status_from_primary(), previous) {
        _ if inputs.group.spec.external_key_servers.is_some() => saturating_i32(members.registered),
        (Some(view), _) => saturating_i32(view.members),
        (None, Some(previous)) => previous.registered,
        (None, None) => 0,
    };
    let expected = saturating_i32(members.expected).max(registered);
    MembersStatus {
        registered,
        expected,
        outdated: saturating_i32(members.outdated),
        fail_closed_active: saturating_i32(members.fail_closed_active),
        summary: format!("{registered}/{expected}"),
    }
}

fn build_policy_status(
    summary: &PolicySummary,
    is_active: bool,
    previous: Option<&PolicyStatus>,
) -> PolicyStatus {
    PolicyStatus {
        permit_rules: saturating_i32(summary.permit_rules),
        security_associations: saturating_i32(summary.security_associations),
        revision: summary.revision.clone(),
        implicit_rules: saturating_i32(summary.implicit_rules),
        pair_keys: if is_active {
            summary.pair_keys.clone()
        } else {
            previous.map(|it| it.pair_keys.clone()).unwrap_or_default()
        },
    }
}

fn build_keys_status(view: &GroupStatus, previous: Option<&KeysStatus>, now: &Time) -> KeysStatus {
    let last = view.last_rekey.as_ref();
    let to_time = |milliseconds: Option<u64>, before: Option<Time>| {
        let now = u64::try_from(now.0.as_millisecond()).ok()?;
        let time = time_from_millis(now.saturating_add(milliseconds?))?;
        let is_close = |before: &Time| {
            (time.0.as_second() - before.0.as_second()).abs() <= NEXT_REKEY_TOLERANCE_SECONDS
        };
        before.filter(is_close).or(Some(time))
    };
    let previous = previous.cloned().unwrap_or_default();
    KeysStatus {
        epoch: saturating_json_int(view.generation),
        last_rekey_time: last.and_then(|last| time_from_millis(last.committed_unix_ms)),
        next_rekey_time: to_time(view.next_rekey_ms, previous.next_rekey_time),
        expire_time: match view.keys_left_ms {
            Some(0) => previous.expire_time,
            left => to_time(left, previous.expire_time),
        },
        last_rekey_acknowledged: last.and_then(|last| {
            let acknowledged = last.acknowledged?;
            // Omit the number of member acknowledgements while the rekey is in progress, because
            // the number changes constantly.
            last.complete.then(|| format!("{acknowledged}/{}", last.addressed))
        }),
    }
}

/// Returns whether a generated signing key is at least `days` old. If `days` is 0, rotation is
/// disabled.
///
/// `known` is the group's `status.signingKey`, which records the key's creation time. `active` is
/// the fingerprint of the key in use. Returns `false` unless both refer to the same key.
pub fn is_signing_key_rotation_due(
    known: &SigningKeyStatus,
    days: i32,
    active: Option<&str>,
    now: &Time,
) -> bool {
    const SECONDS_PER_DAY: i64 = 86_400;
    let Some(created) = &known.created_time else {
        return false;
    };
    days > 0
        && active == Some(known.fingerprint.as_str())
        && now.0.as_second().saturating_sub(created.0.as_second())
            >= i64::from(days) * SECONDS_PER_DAY
}

/// Shortens the value of [`labels::REKEY_REQUESTED_AT_ANNOTATION`] to fit in the group's status. A
/// truncated value ends with a hash of the full value.
pub fn truncate_rekey_annotation(value: &str) -> String {
    if value.chars().count() <= MAX_REKEY_REQUEST_LEN {
        return value.to_owned();
    }
    let suffix = format!("… {}", fingerprint::hash_hex(value));
    let prefix_len = MAX_REKEY_REQUEST_LEN.saturating_sub(suffix.chars().count());
    value.chars().take(prefix_len).chain(suffix.chars()).collect()
}

fn build_signing_key_status(
    key: &crds::admin::status::SigningKeyStatus,
    previous: Option<&SigningKeyStatus>,
    now: &Time,
) -> SigningKeyStatus {
    let known = previous.filter(|previous| previous.fingerprint == key.fingerprint);
    SigningKeyStatus {
        fingerprint: key.fingerprint.clone(),
        bits: if key.algorithm.starts_with("RSA") { 3072 } else { 256 },
        created_time: known.map_or_else(|| Some(now.clone()), |known| known.created_time.clone()),
    }
}

/// Converts a count to `i32`, saturating at `i32::MAX`.
fn saturating_i32(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// Converts a count to `i64`, saturating at the largest integer that a JSON number represents
/// exactly.
fn saturating_json_int(count: u64) -> i64 {
    const MAX_SAFE_INTEGER: i64 = (1 << 53) - 1;
    i64::try_from(count).unwrap_or(MAX_SAFE_INTEGER).min(MAX_SAFE_INTEGER)
}

/// Returns whether a group with these `conditions` can admit members. Unlike `Ready`, this does not
/// need every key server, because one may be on a dead node.
pub fn can_admit_members(conditions: &[Condition]) -> bool {
    let parts = [
        CONDITION_KEY_SERVERS_AVAILABLE,
        CONDITION_POLICY_ACCEPTED,
        CONDITION_SIGNING_KEY_READY,
        CONDITION_KEYS_CURRENT,
    ];
    let is_provisioning = find_condition(conditions, CONDITION_READY)
        .is_some_and(|ready| ready.reason == REASON_PROVISIONING);
    is_condition_true(conditions, CONDITION_READY)
        || (is_provisioning && parts.iter().all(|kind| is_condition_true(conditions, kind)))
}
