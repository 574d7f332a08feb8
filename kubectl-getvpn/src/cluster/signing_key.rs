//! Tracks which key servers have received a new signing key, whether generated or imported.
//!
//! The key is a single Raft log entry, so each key server applies it atomically. An offline key
//! server receives the key when it rejoins.

use std::collections::BTreeMap;
use std::fmt;

use crds::admin::status::{GroupStatus, ServerStatus, SigningKeyStatus};

use super::error::ClusterError;

/// The state of a new signing key on one key server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SigningKeyState {
    Active,
    /// The key server has the new key but does not sign with it yet. It waits until every member
    /// has the public key.
    Staged,
    /// The key has not been replicated to this key server yet.
    Missing,
    Unreachable(String),
}

impl fmt::Display for SigningKeyState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Active => formatter.write_str("has the key and signs with it"),
            Self::Staged => formatter.write_str(
                "has the key and will sign with it once every member has the public key",
            ),
            Self::Missing => formatter.write_str("does not have the key yet"),
            Self::Unreachable(reason) => {
                write!(formatter, "{reason}; will receive the key when it is back online")
            }
        }
    }
}

/// Returns a map from key server name to the state of one signing key. `fingerprint` identifies the
/// key.
///
/// `responses` comes from
/// [`KeyServerClients::fetch_statuses`](super::key_servers::KeyServerClients::fetch_statuses). The
/// map also includes stopped key servers that a running server lists as Raft peers.
pub fn key_states_by_server(
    group: &str,
    fingerprint: &str,
    responses: &[(String, Result<ServerStatus, ClusterError>)],
) -> BTreeMap<String, SigningKeyState> {
    let statuses = responses.iter().filter_map(|(_, response)| response.as_ref().ok());
    let mut results: BTreeMap<String, SigningKeyState> = statuses
        .flat_map(|status| &status.peers)
        .map(|peer| {
            let reason = "not running".to_owned();
            (peer.name.clone(), SigningKeyState::Unreachable(reason))
        })
        .collect();
    for (name, response) in responses {
        let state = match response {
            Ok(status) => {
                let mut groups = status.groups.iter();
                signing_key_state(groups.find(|it| it.name == group), fingerprint)
            }
            Err(error) => SigningKeyState::Unreachable(error.to_string()),
        };
        results.insert(name.clone(), state);
    }
    results
}

fn signing_key_state(group: Option<&GroupStatus>, fingerprint: &str) -> SigningKeyState {
    let is_new_key =
        |key: Option<&SigningKeyStatus>| key.is_some_and(|key| key.fingerprint == fingerprint);
    match group {
        Some(group) if is_new_key(group.signing_key.as_ref()) => SigningKeyState::Active,
        Some(group) if is_new_key(group.next_signing_key.as_ref()) => SigningKeyState::Staged,
        _ => SigningKeyState::Missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn server_status(signing: &str, next: Option<&str>) -> Result<ServerStatus, ClusterError> {
        let key = |fingerprint: &str| json!({"label": "wan", "algorithm": "Ed25519", "fingerprint": fingerprint});
        let peer = |name: &str| json!({"name": name, "address": "", "priority": 1, "voter": true, "primary": false});
        let peers = ["ks-0", "ks-1", "ks-2", "ks-3", "ks-4"].map(peer);
        let status = json!({
            "name": "", "version": "", "role": "Secondary", "term": 1, "appliedIndex": 1, "uptimeSeconds": 1,
            "peers": peers,
            "groups": [{
                "name": "wan", "groupId": 1, "epoch": 1, "generation": 1, "policyRevision": 1, "trafficKeys": [],
                "rekeys": {}, "members": 0, "senderIdsUsed": 0, "senderIdsCapacity": 1, "pseudotimeMs": 0,
                "signingKey": key(signing), "nextSigningKey": next.map(key),
            }],
        });
        Ok(serde_json::from_value(status).expect("a status"))
    }

    #[test]
    fn reports_state_for_every_key_server_including_unreachable() {
        let timeout = ClusterError::Usage("timed out".to_owned());
        let responses = [
            ("ks-0", server_status("new", None)),
            ("ks-1", server_status("old", Some("new"))),
            ("ks-2", server_status("old", None)),
            ("ks-3", Err(timeout)),
        ]
        .map(|(name, response)| (name.to_owned(), response));
        let results = key_states_by_server("wan", "new", &responses);
        let states: Vec<SigningKeyState> = results.into_values().collect();
        let unreachable = |reason: &str| SigningKeyState::Unreachable(reason.to_owned());
        assert_eq!(
            states,
            [
                SigningKeyState::Active,
                SigningKeyState::Staged,
                SigningKeyState::Missing,
                unreachable("timed out"),
                unreachable("not running")
            ]
        );
    }
}
