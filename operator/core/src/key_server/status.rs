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
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::inputs::MOST_REPLICAS;
use super::observed::{Observed, PodState};
use crate::conditions::{Finding, Holds, READY, conditions, time_from_millis, whole_seconds};
use crate::policy::Summary;
use crate::{fingerprint, labels, sharing};

pub use availability::KEY_SERVERS_AVAILABLE;
pub use group_conditions::{MEMBERS_AHEAD, PODS_LEFT_BEHIND, POLICY_ACCEPTED};
pub use keys::{KEY_SERVER_MISMATCH, KEYS_CURRENT, SIGNING_KEY_READY};
pub use status_inputs::{Facts, Failure, Host, Members};

/// Reason shared by several conditions while a group is being set up.
const PROVISIONING: &str = "Provisioning";

/// Maximum drift of the next rekey time, caused by clock jitter, that does not update the status.
const NEXT_REKEY_TOLERANCE_SECONDS: i64 = 15;

/// Maximum length of `status.lastHandledRekeyRequest`, in characters.
const LONGEST_REQUEST: usize = 256;

/// Maximum number of entries in `status.namespaces`.
const MOST_NAMESPACES: usize = 1000;

pub fn status(facts: &Facts<'_>) -> GetVpnGroupStatus {
    status_with(facts, Vec::new())
}

/// Computes the status and adds `extra_conditions`. An extra condition replaces a computed
/// condition only if that is `Ready=True`.
pub fn status_with(facts: &Facts<'_>, more: Vec<Finding>) -> GetVpnGroupStatus {
    let previous = facts.previous.cloned().unwrap_or_default();
    let generation = facts.group.metadata.generation.unwrap_or(0);
    let now = whole_seconds(&facts.now);
    let mut findings = group_conditions::all(facts);
    for finding in more {
        match findings.iter_mut().find(|it| it.kind == finding.kind) {
            Some(old) if old.kind == READY && old.holds == Holds::True => *old = finding,
            Some(_) => {}
            None => findings.push(finding),
        }
    }
    let key_server_view = facts.key_server_view();
    GetVpnGroupStatus {
        observed_generation: generation,
        conditions: conditions(&findings, &previous.conditions, generation, &now),
        key_servers: key_servers(facts, previous.key_servers.as_ref()),
        members: Some(members(facts, previous.members.as_ref())),
        sender_ids: match key_server_view {
            Some(view) => Some(SenderIdsStatus {
                used: large(view.sender_ids_used),
                capacity: large(view.sender_ids_capacity),
            }),
            None => previous.sender_ids,
        },
        policy: facts.policy.as_ref().map(policy).or(previous.policy),
        migration: previous.migration,
        keys: match key_server_view {
            Some(view) => Some(keys(view, previous.keys.as_ref(), &now)),
            None => previous.keys,
        },
        signing_key: match key_server_view.and_then(|view| view.signing_key.as_ref()) {
            Some(key) => Some(signing_key(key, previous.signing_key.as_ref(), &now)),
            None => previous.signing_key,
        },
        pod_selectors: facts.pod_selectors.clone(),
        namespaces: sharing::was_shared(facts.group).then(|| {
            let namespaces = facts.members.namespaces.iter();
            namespaces.take(MOST_NAMESPACES).cloned().collect()
        }),
        evicted: facts.evicted.clone().or(previous.evicted),
        last_handled_rekey_request: facts
            .handled_rekey_request
            .clone()
            .or(previous.last_handled_rekey_request),
    }
}

/// Returns whether `status` shows that the key servers ever elected a primary.
pub fn was_formed(status: &GetVpnGroupStatus) -> bool {
    let key_servers = status.key_servers.as_ref();
    key_servers.is_some_and(|key_servers| key_servers.term.is_some())
}

/// Returns the Raft cluster ID and the number of times that the cluster's state was lost.
///
/// A new ID is adopted only once the new cluster serves the group and no key server reports the old
/// ID. A single key server with a different ID may just have lost its volume or mounted the wrong
/// volume.
fn formation(facts: &Facts<'_>, previous: Option<&KeyServersStatus>) -> (Option<String>, i32) {
    let known = previous.and_then(|previous| previous.formation.clone());
    let lost = previous.map_or(0, |previous| previous.formations_lost);
    let observed = facts.host.as_ref().map(|host| host.observed);
    let mut told = observed
        .into_iter()
        .flat_map(|observed| observed.servers.values())
        .filter_map(|server| server.formation.as_ref());
    let served = facts
        .key_server_view()
        .is_some_and(|view| view.signing_key.is_some());
    if !served || told.any(|told| known.as_ref() == Some(told)) {
        return (known, lost);
    }
    let primary = observed.and_then(Observed::primary);
    match primary.and_then(|(_, primary)| primary.formation.clone()) {
        None => (known, lost),
        Some(present) => {
            let again = i32::from(known.is_some());
            (Some(present), lost.saturating_add(again))
        }
    }
}

fn key_servers(facts: &Facts<'_>, previous: Option<&KeyServersStatus>) -> Option<KeyServersStatus> {
    let host = facts.host.as_ref()?;
    let observed = host.observed;
    let cooperation = observed.cooperation(host.group);
    let leads = |ordinal| {
        let primary = cooperation.as_ref().and_then(|it| it.primary);
        primary.is_none_or(|primary| primary == ordinal)
    };
    let belonging = observed.pods.range(..MOST_REPLICAS);
    let peers: Vec<KeyServerPeer> = belonging
        .map(|(ordinal, pod)| {
            let member = cooperation.as_ref().and_then(|it| it.member(*ordinal));
            let answer = observed.servers.get(ordinal);
            let role = match (answer.map(|answer| answer.role), member) {
                (Some(ServerRole::Primary), _) if leads(*ordinal) => KeyServerRole::Primary,
                (_, Some(member)) if member.voter => KeyServerRole::Secondary,
                (_, Some(_)) => KeyServerRole::Learner,
                (_, None) => last_role(previous, *ordinal),
            };
            KeyServerPeer {
                ordinal: Ordinal(small(*ordinal)),
                role,
                state: match (answer, pod.state) {
                    (Some(_), _) => KeyServerState::Up,
                    (None, PodState::NotRunning) => KeyServerState::Down,
                    (None, _) if pod.deleting => KeyServerState::Down,
                    (None, _) => KeyServerState::Unknown,
                },
                address: pod.address.map(|address| address.to_string()),
                version: answer.map(|answer| answer.version.clone()),
                registered: facts
                    .members
                    .by_key_server
                    .get(&pod.name)
                    .map_or(0, |count| small(*count)),
            }
        })
        .collect();
    let ready = observed.ready();
    let (formation, formations_lost) = formation(facts, previous);
    Some(KeyServersStatus {
        formation,
        formations_lost,
        replicas: small(observed.pods.len().min(8)),
        ready: small(ready.min(8)),
        summary: format!("{ready}/{}", host.replicas),
        selector: format!(
            "{}={},{}={}",
            labels::GROUP,
            host.group,
            labels::ROLE,
            labels::KEY_SERVER
        ),
        primary: cooperation
            .as_ref()
            .map(|cooperation| cooperation.primary_name.clone()),
        term: cooperation
            .map(|cooperation| large(cooperation.term))
            .or_else(|| previous.and_then(|previous| previous.term)),
        peers,
    })
}

/// Returns a key server's role according to the previous status.
fn last_role(previous: Option<&KeyServersStatus>, ordinal: usize) -> KeyServerRole {
    let before = previous.and_then(|previous| {
        let mut peers = previous.peers.iter();
        peers.find(|peer| peer.ordinal.0 == small(ordinal))
    });
    match before.map(|peer| peer.role) {
        // The key server is not known to be the primary now, so report a former primary as a
        // secondary.
        Some(KeyServerRole::Primary | KeyServerRole::Secondary) => KeyServerRole::Secondary,
        Some(KeyServerRole::Learner) | None => KeyServerRole::Learner,
    }
}

fn members(facts: &Facts<'_>, previous: Option<&MembersStatus>) -> MembersStatus {
    let members = &facts.members;
    let registered = match (facts.key_server_view(), previous) {
        _ if facts.group.spec.external_key_servers.is_some() => small(members.registered),
        (Some(view), _) => small(view.members),
        (None, Some(previous)) => previous.registered,
        (None, None) => 0,
    };
    let expected = small(members.expected).max(registered);
    MembersStatus {
        registered,
        expected,
        outdated: small(members.outdated),
        fail_closed_active: small(members.fail_closed_active),
        summary: format!("{registered}/{expected}"),
    }
}

fn policy(summary: &Summary) -> PolicyStatus {
    PolicyStatus {
        permit_rules: small(summary.permit_rules),
        security_associations: small(summary.security_associations),
        revision: summary.revision.clone(),
        implicit_rules: small(summary.implicit_rules),
    }
}

fn keys(view: &GroupStatus, previous: Option<&KeysStatus>, now: &Time) -> KeysStatus {
    let last = view.last_rekey.as_ref();
    let next = view.next_rekey_ms.and_then(|milliseconds| {
        let now = u64::try_from(now.0.as_millisecond()).ok()?;
        time_from_millis(now.saturating_add(milliseconds))
    });
    let before = previous.and_then(|previous| previous.next_rekey_time.clone());
    let next_rekey_time = match (next, before) {
        (Some(next), Some(before))
            if (next.0.as_second() - before.0.as_second()).abs()
                <= NEXT_REKEY_TOLERANCE_SECONDS =>
        {
            Some(before)
        }
        (next, _) => next,
    };
    KeysStatus {
        epoch: large(view.generation),
        last_rekey_time: last.and_then(|last| time_from_millis(last.committed_unix_ms)),
        next_rekey_time,
        last_rekey_acknowledged: last.and_then(|last| {
            let acknowledged = last.acknowledged?;
            // The count changes constantly during a rekey, so publish it only when the rekey is
            // complete.
            last.complete
                .then(|| format!("{acknowledged}/{}", last.addressed))
        }),
    }
}

/// Returns whether a generated signing key must be rotated: the `active` key is the key recorded in
/// `known` and is at least `days` old. Zero `days` disables rotation.
pub fn rotation_due(
    known: &SigningKeyStatus,
    days: i32,
    present: Option<&str>,
    now: &Time,
) -> bool {
    const DAY_SECONDS: i64 = 86_400;
    let Some(created) = &known.created_time else {
        return false;
    };
    days > 0
        && present == Some(known.fingerprint.as_str())
        && now.0.as_second().saturating_sub(created.0.as_second()) >= i64::from(days) * DAY_SECONDS
}

/// Formats a [`labels::REKEY_REQUESTED`] annotation value for the status. An overlong value is
/// truncated and suffixed with the fingerprint of the full value.
pub fn rekey_request(value: &str) -> String {
    if value.chars().count() <= LONGEST_REQUEST {
        return value.to_owned();
    }
    let name = format!("… {}", fingerprint::of(value));
    let most = LONGEST_REQUEST.saturating_sub(name.chars().count());
    value.chars().take(most).chain(name.chars()).collect()
}

fn signing_key(
    key: &crds::admin::status::SigningKeyStatus,
    previous: Option<&SigningKeyStatus>,
    now: &Time,
) -> SigningKeyStatus {
    let known = previous.filter(|previous| previous.fingerprint == key.fingerprint);
    SigningKeyStatus {
        fingerprint: key.fingerprint.clone(),
        bits: if key.algorithm.starts_with("RSA") {
            3072
        } else {
            256
        },
        created_time: known.map_or_else(|| Some(now.clone()), |known| known.created_time.clone()),
    }
}

/// Converts a count to `i32`, saturating at `i32::MAX`.
fn small(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// Converts a count to `i64`, saturating at the largest integer that a JSON number represents
/// exactly.
fn large(count: u64) -> i64 {
    const MOST: i64 = (1 << 53) - 1;
    i64::try_from(count).unwrap_or(MOST).min(MOST)
}
