//! Do members reach each other, and only encrypted?
//!
//! Every member asks every other one from the sidecar's own network, by something that the group's rules encrypt. Only the
//! answer counts, and only if it came by the data path: it shows that the other end encrypts, whatever else the two send.
//! That nothing of question and answer went unencrypted is what the sidecars' kernels count meanwhile.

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

/// Protocol numbers.
pub(super) const TCP: u8 = 6;

pub(super) const UDP: u8 = 17;

/// A member that takes part in a test.
#[derive(Clone, Debug)]
pub struct Participant {
    pub pod: String,
    pub namespace: String,
    pub place: Place,
    pub address: IpAddr,
    /// What it leaves unencrypted by itself, whatever the group's rules say.
    pub bypass: Vec<Exception>,
    /// Whether it encrypts what it sends, as its GroupMember says.
    pub direction: MemberDirection,
}

/// One direction between two members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub from: String,
    pub to: String,
    /// By what; absent when the group protects nothing between the two.
    pub by: Option<String>,
    /// Whether an encrypted answer came; absent when nothing was asked.
    pub answered: Option<bool>,
    /// Packets of question and answer that went unencrypted; absent when that is not known.
    pub in_clear: Option<u64>,
    /// Why there was no answer.
    pub error: Option<String>,
}

/// What a sidecar says became of its question (`gm-sidecar reach --watch`).
#[derive(Debug, PartialEq, Eq, Deserialize)]
struct Outcome {
    error: Option<String>,
    clear: Option<u64>,
}

impl Outcome {
    /// Of two that ask each other by datagrams. The first one's answer counts; an unencrypted packet may be seen by both.
    fn beside(self, other: Self) -> Self {
        let error = self.error.map(|error| match other.error {
            Some(other) => format!("{error}; {other}"),
            None => error,
        });
        let clear = self.clear.max(other.clear);
        Self { error, clear }
    }
}

/// What the counters of one member tell of the time of the test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Difference {
    pub pod: String,
    pub encrypted: u64,
    pub decrypted: u64,
    /// Packets its data path dropped, by reason.
    pub dropped: BTreeMap<String, u64>,
    /// Unencrypted packets of protected flows that its kernel dropped.
    pub clear_dropped: u64,
}

/// Differences of counters between two states of a member.
pub fn difference(pod: &str, before: &Value, after: &Value) -> Difference {
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    // The counters in one object that have grown, and by how much.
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

/// Whether everything that was asked was answered, encrypted, and nothing of it went unencrypted.
pub fn passed(probes: &[Probe]) -> bool {
    let answered = probes.iter().all(|probe| probe.answered != Some(false));
    answered && in_clear(probes) == 0
}

/// Packets of all questions and answers that went unencrypted.
pub fn in_clear(probes: &[Probe]) -> u64 {
    probes.iter().filter_map(|probe| probe.in_clear).sum()
}

/// Asks from one member to another by `flow`, or by TCP to a Service, and waits for the answer.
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
        // No kernel answers a datagram by another one, so that both ends have to ask at the same time.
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
                .map_err(|error| format!("member {pod} said no outcome: {error}"))
        });
    outcome.unwrap_or_else(|error| Outcome {
        error: Some(error),
        clear: None,
    })
}

/// Says what it means when a sidecar does not understand the question.
fn explained(error: ClusterError) -> ClusterError {
    let unknown = ["unexpected argument", "unrecognized subcommand"];
    match error {
        ClusterError::Member { pod, message } if unknown.iter().any(|it| message.contains(it)) => {
            ClusterError::Member {
                pod,
                message: "its sidecar is older than this program and cannot be asked; it gets the operator's version when the pod is made again"
                    .to_owned(),
            }
        }
        other => other,
    }
}

/// The protocol as `gm-sidecar reach` names it.
fn word(flow: Flow) -> &'static str {
    match flow.protocol {
        TCP => "tcp",
        UDP => "udp",
        _ => "icmp",
    }
}

/// A flow for people.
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
        assert!(old.contains("older than this program"), "{old}");
        let silent = "no answer of 10.1.0.3 came by getvpn0 within 3 s";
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
