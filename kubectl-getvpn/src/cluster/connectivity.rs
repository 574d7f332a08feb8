//! Tests that members can reach each other and that their traffic is encrypted.
//!
//! Each member probes every other member from its sidecar, using a flow that the group's rules
//! encrypt. A probe succeeds only if the response arrives through the ESP data path. This shows
//! that the peer encrypts, regardless of other traffic between the two members. Meanwhile, kernel
//! counters in the pods record any probe or response packet sent in plaintext.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::pod::{PROGRAM, TUN_NAME};
use crds::v1alpha1::{Flow as Exception, MemberDirection};
use operator_core::explain::Flow;
use operator_core::services::Place;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::connection::Connection;
use super::error::ClusterError;
use super::member;

/// IP protocol numbers.
pub(super) const TCP: u8 = 6;

pub(super) const UDP: u8 = 17;

/// A member included in a connectivity test.
#[derive(Clone, Debug)]
pub struct Participant {
    pub pod: String,
    pub namespace: String,
    pub place: Place,
    pub address: IpAddr,
    /// Flows that this member leaves unencrypted regardless of the group's rules.
    pub bypass: Vec<Exception>,
    /// The GroupMember's `direction`, which determines whether outbound traffic is encrypted.
    pub direction: MemberDirection,
}

/// The result of probing one member from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub from: String,
    pub to: String,
    /// Protocol and ports of the probe; `None` if the group protects no traffic between the two
    /// members.
    pub by: Option<String>,
    /// Whether an encrypted response arrived; `None` if no probe was sent.
    pub answered: Option<bool>,
    /// Number of unencrypted probe and response packets; `None` if unknown.
    pub in_clear: Option<u64>,
    /// The reason why no response arrived.
    pub error: Option<String>,
}

/// The probe result printed by `gm-sidecar reach --watch`.
#[derive(Debug, PartialEq, Eq, Deserialize)]
struct Outcome {
    error: Option<String>,
    clear: Option<u64>,
}

impl Outcome {
    /// Merges the results from both ends of a UDP probe. Success depends only on `self`. Takes the
    /// larger plaintext count, because both ends may see the same packet.
    fn beside(self, other: Self) -> Self {
        let error = self.error.map(|error| match other.error {
            Some(other) => format!("{error}; {other}"),
            None => error,
        });
        let clear = self.clear.max(other.clear);
        Self { error, clear }
    }
}

/// The change in one member's packet counters during the test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Difference {
    pub pod: String,
    pub encrypted: u64,
    pub decrypted: u64,
    /// Packets dropped by the member's data path, by reason.
    pub dropped: BTreeMap<String, u64>,
    /// Unencrypted packets of protected flows dropped by the member's firewall.
    pub clear_dropped: u64,
}

/// Computes the counter increases between two status snapshots of a member.
pub fn difference(pod: &str, before: &Value, after: &Value) -> Difference {
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    // Returns the nonzero increases of the counters under a JSON pointer.
    let grown = |pointer: &str| -> BTreeMap<String, u64> {
        let earlier = before.pointer(pointer).unwrap_or(&Value::Null);
        let now = after.pointer(pointer).and_then(Value::as_object);
        now.into_iter()
            .flatten()
            .map(|(name, it)| {
                (
                    name.clone(),
                    count(it).saturating_sub(count(&earlier[name])),
                )
            })
            .filter(|(_, growth)| *growth > 0)
            .collect()
    };
    let (packets, mut clear) = (grown("/packets"), grown("/guard/drops"));
    clear.retain(|rule, _| rule.starts_with("clear_"));
    Difference {
        pod: pod.to_owned(),
        encrypted: packets.get("sent").copied().unwrap_or(0),
        decrypted: packets.get("received").copied().unwrap_or(0),
        dropped: grown("/drops"),
        clear_dropped: clear.values().sum(),
    }
}

/// Returns whether every probe that was sent got an encrypted response and no plaintext was seen.
pub fn passed(probes: &[Probe]) -> bool {
    let answered = probes.iter().all(|probe| probe.answered != Some(false));
    answered && in_clear(probes) == 0
}

/// Returns the total number of unencrypted probe and response packets.
pub fn in_clear(probes: &[Probe]) -> u64 {
    probes.iter().filter_map(|probe| probe.in_clear).sum()
}

/// Sends a probe matching `flow` to another member, or over TCP to a Service, and waits for the
/// response.
pub async fn probe(connection: &Connection, from: &str, to: &str, flow: Option<Flow>) -> Probe {
    let mut probe = Probe {
        from: from.to_owned(),
        to: to.to_owned(),
        by: None,
        answered: None,
        in_clear: None,
        error: Some("the group protects nothing between them".to_owned()),
    };
    let Some(flow) = flow else {
        return probe;
    };
    let asked = ask(connection, from, flow);
    let outcome = if flow.protocol == UDP {
        // The kernel does not reply to UDP with UDP, so both ends must send probes at the same
        // time.
        let (outcome, other) = tokio::join!(asked, ask(connection, to, flow.back()));
        outcome.beside(other)
    } else {
        asked.await
    };
    probe.by = Some(described(flow));
    probe.answered = Some(outcome.error.is_none());
    probe.in_clear = outcome.clear;
    probe.error = outcome.error;
    probe
}

async fn ask(connection: &Connection, pod: &str, flow: Flow) -> Outcome {
    let address = flow.destination.to_string();
    let (from, to) = flow.ports.unwrap_or_default();
    let (from, to) = (from.to_string(), to.to_string());
    let program = [
        PROGRAM,
        "reach",
        &address,
        "--protocol",
        word(flow),
        "--source-port",
        &from,
        "--port",
        &to,
        "--through",
        TUN_NAME,
        "--watch",
    ];
    let said = member::ask(connection, pod, &program).await;
    let outcome = said
        .map_err(|error| explained(error).to_string())
        .and_then(|said| {
            serde_json::from_str(&said)
                .map_err(|error| format!("member {pod} returned an invalid probe result: {error}"))
        });
    outcome.unwrap_or_else(|error| Outcome {
        error: Some(error),
        clear: None,
    })
}

/// Replaces a sidecar's command-line usage error with a hint that the sidecar is outdated.
fn explained(error: ClusterError) -> ClusterError {
    let unknown = ["unexpected argument", "unrecognized subcommand"];
    match error {
        ClusterError::Member { pod, message } if unknown.iter().any(|it| message.contains(it)) => {
            ClusterError::Member {
                pod,
                message: "the sidecar is older than this plugin and does not support the probe; recreate the pod to upgrade it to the operator's version"
                    .to_owned(),
            }
        }
        other => other,
    }
}

/// Returns the `--protocol` value for `gm-sidecar reach`.
fn word(flow: Flow) -> &'static str {
    match flow.protocol {
        TCP => "tcp",
        UDP => "udp",
        _ => "icmp",
    }
}

/// Formats a flow's protocol and ports for display.
fn described(flow: Flow) -> String {
    let protocol = word(flow).to_uppercase();
    match flow.ports {
        Some((from, to)) => format!("{protocol} from port {from} to {to}"),
        None => protocol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn state(sent: u64, clear: u64, replayed: u64) -> Value {
        json!({
            "packets": {"sent": sent, "received": sent},
            "drops": {"replayed": replayed, "no_policy": 0},
            "guard": {"drops": {"clear_inbound": clear, "other": 5}},
        })
    }

    fn probe(answered: Option<bool>, in_clear: Option<u64>) -> Probe {
        Probe {
            from: "a".to_owned(),
            to: "b".to_owned(),
            by: None,
            answered,
            in_clear,
            error: None,
        }
    }

    #[test]
    fn only_what_grew_counts() {
        let difference = difference("a", &state(10, 1, 2), &state(14, 1, 5));
        assert_eq!((difference.encrypted, difference.decrypted), (4, 4));
        assert_eq!(difference.clear_dropped, 0);
        assert_eq!(
            difference.dropped,
            BTreeMap::from([("replayed".to_owned(), 3)])
        );
    }

    #[test]
    fn a_sidecar_that_is_too_old_to_be_asked_is_called_so() {
        let said = |message: &str| {
            let (pod, message) = ("wan/a".to_owned(), message.to_owned());
            explained(ClusterError::Member { pod, message }).to_string()
        };
        let old = said("error: unexpected argument '--protocol' found");
        assert!(old.contains("older than this plugin"), "{old}");
        let silent = "no response from 10.1.0.3 arrived on getvpn0 within 3 s";
        assert!(said(silent).ends_with(silent));
    }

    #[test]
    fn a_missing_answer_does_not_pass_and_pairs_without_a_rule_do_not_matter() {
        assert!(passed(&[probe(Some(true), Some(0)), probe(None, None)]));
        assert!(!passed(&[
            probe(Some(true), Some(0)),
            probe(Some(false), Some(0))
        ]));
    }

    #[test]
    fn a_packet_in_clear_does_not_pass_whatever_was_answered() {
        let probes = [probe(Some(true), Some(0)), probe(Some(true), Some(2))];
        assert!(!passed(&probes));
        assert_eq!(in_clear(&probes), 2);
    }

    #[test]
    fn of_two_that_ask_each_other_the_first_answer_counts_and_every_packet_in_clear() {
        let said = |text: &str| serde_json::from_str::<Outcome>(text).expect("an outcome");
        let heard = || said(r#"{"error":null,"clear":0}"#);
        let silent = || said(r#"{"error":"no answer","clear":3}"#);
        let expected = Outcome {
            error: None,
            clear: Some(3),
        };
        assert_eq!(heard().beside(silent()), expected);
        assert_eq!(silent().beside(heard()), silent());
    }
}
