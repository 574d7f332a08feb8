//! Tracks the replication of a generated or imported signing key to a group's key servers.
//!
//! The key is a single Raft log entry, so each key server applies it atomically. A key server that
//! is offline receives the key when it rejoins.

use std::collections::BTreeMap;
use std::fmt;

use crds::admin::status::{GroupStatus, ServerStatus, SigningKeyStatus};

use super::error::ClusterError;

/// The state of a new signing key on one key server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Held {
    Signs,
    /// The key is stored, and becomes active once every member has the public key.
    Follows,
    /// The key has not been replicated to this key server yet.
    NotYet,
    NoAnswer(String),
}

impl fmt::Display for Held {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Signs => formatter.write_str("has the key and signs with it"),
            Self::Follows => formatter.write_str(
                "has the key and will sign with it once every member has the public key",
            ),
            Self::NotYet => formatter.write_str("does not have the key yet"),
            Self::NoAnswer(why) => {
                write!(
                    formatter,
                    "{why}; will receive the key when it is back online"
                )
            }
        }
    }
}

/// Returns the state of the key with `fingerprint` on each key server of `group`, by server name.
///
/// `responses` comes from
/// [`KeyServerClients::statuses`](super::key_servers::KeyServerClients::statuses). Key servers that
/// are not running are found in the other servers' peer lists.
pub fn results(
    group: &str,
    fingerprint: &str,
    answers: &[(String, Result<ServerStatus, ClusterError>)],
) -> BTreeMap<String, Held> {
    let statuses = answers
        .iter()
        .filter_map(|(_, answer)| answer.as_ref().ok());
    let mut results: BTreeMap<String, Held> = statuses
        .flat_map(|status| &status.peers)
        .map(|peer| {
            let why = "not running".to_owned();
            (peer.name.clone(), Held::NoAnswer(why))
        })
        .collect();
    for (name, answer) in answers {
        let held = match answer {
            Ok(status) => {
                let mut groups = status.groups.iter();
                held(groups.find(|it| it.name == group), fingerprint)
            }
            Err(error) => Held::NoAnswer(error.to_string()),
        };
        results.insert(name.clone(), held);
    }
    results
}

fn held(group: Option<&GroupStatus>, fingerprint: &str) -> Held {
    let is = |key: Option<&SigningKeyStatus>| key.is_some_and(|key| key.fingerprint == fingerprint);
    match group {
        Some(group) if is(group.signing_key.as_ref()) => Held::Signs,
        Some(group) if is(group.next_signing_key.as_ref()) => Held::Follows,
        _ => Held::NotYet,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn answer(signing: &str, next: Option<&str>) -> Result<ServerStatus, ClusterError> {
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
    fn every_key_server_has_a_result_also_one_that_is_away() {
        let away = ClusterError::Usage("timed out".to_owned());
        let answers = [
            ("ks-0", answer("new", None)),
            ("ks-1", answer("old", Some("new"))),
            ("ks-2", answer("old", None)),
            ("ks-3", Err(away)),
        ]
        .map(|(name, answer)| (name.to_owned(), answer));
        let results = results("wan", "new", &answers);
        let held: Vec<Held> = results.into_values().collect();
        let silent = |why: &str| Held::NoAnswer(why.to_owned());
        assert_eq!(
            held,
            [
                Held::Signs,
                Held::Follows,
                Held::NotYet,
                silent("timed out"),
                silent("not running")
            ]
        );
    }
}
