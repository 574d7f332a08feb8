//! The status of a group: what holds, and figures about key servers, members, policy and keys.

mod availability;
mod facts;
mod findings;
mod keys;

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
pub use facts::{Facts, Failure, Host, Members};
pub use findings::{MEMBERS_AHEAD, PODS_LEFT_BEHIND, POLICY_ACCEPTED};
pub use keys::{KEY_SERVER_MISMATCH, KEYS_CURRENT, SIGNING_KEY_READY};

/// Reason of several conditions while a group is on its way.
const PROVISIONING: &str = "Provisioning";

/// How far the planned time of the next rekey may wander, with the clocks that tell it, before the status changes.
const NEXT_REKEY_TOLERANCE_SECONDS: i64 = 15;

/// Characters that `status.lastHandledRekeyRequest` takes.
const LONGEST_REQUEST: usize = 256;

/// Namespaces that `status.namespaces` takes.
const MOST_NAMESPACES: usize = 1000;

pub fn status(facts: &Facts<'_>) -> GetVpnGroupStatus {
    status_with(facts, Vec::new())
}

/// Returns the status with further conditions. One that exists already is replaced only if it is a `Ready` that holds.
pub fn status_with(facts: &Facts<'_>, more: Vec<Finding>) -> GetVpnGroupStatus {
    let previous = facts.previous.cloned().unwrap_or_default();
    let generation = facts.group.metadata.generation.unwrap_or(0);
    let now = whole_seconds(&facts.now);
    let mut findings = findings::all(facts);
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

/// Whether the key servers had a primary once, as far as a status tells.
pub fn was_formed(status: &GetVpnGroupStatus) -> bool {
    let key_servers = status.key_servers.as_ref();
    key_servers.is_some_and(|key_servers| key_servers.term.is_some())
}

/// The state that the key servers share, and how often one got lost. Another one counts once the group is served from it, and
/// while nobody has the one of before: a single key server may have lost its volume, or have that of others.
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

/// What a key server was when somebody last knew.
fn last_role(previous: Option<&KeyServersStatus>, ordinal: usize) -> KeyServerRole {
    let before = previous.and_then(|previous| {
        let mut peers = previous.peers.iter();
        peers.find(|peer| peer.ordinal.0 == small(ordinal))
    });
    match before.map(|peer| peer.role) {
        // Nobody knows of a primary now.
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
            // While it is under way the figure changes all the time; it is written once it is final.
            last.complete
                .then(|| format!("{acknowledged}/{}", last.addressed))
        }),
    }
}

/// Whether a generated signing key is to be replaced: it is the one the status knows, older than `days`, and `days` is
/// not 0.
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

/// A value of the annotation [`labels::REKEY_REQUESTED`] as the status tells it: one that is too long for it is cut, with
/// the fingerprint of the whole at its end.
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

/// A count for a field of 32 bits.
fn small(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// A count for a field that JSON carries exactly.
fn large(count: u64) -> i64 {
    const MOST: i64 = (1 << 53) - 1;
    i64::try_from(count).unwrap_or(MOST).min(MOST)
}
