//! Tests that members can reach each other and that their traffic is encrypted.
//!
//! Each member's sidecar probes all other members. The probes use a protocol and ports that the
//! group encrypts. A probe succeeds only if its response arrives as ESP, so unrelated traffic
//! cannot affect the result. Kernel counters in the pods detect any plaintext probe or response.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::node_member::{PROBE_PATH, ProbeRequest};
use crds::pod::{PROGRAM, TUN_NAME};
use crds::v1alpha1::{Flow as Exception, MemberDirection};
use operator_core::pods::services::PodLocation;
use operator_core::traffic::explain::Flow;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::connection::Connection;
use super::error::ClusterError;
use super::member;

/// IP protocol numbers.
pub(super) const TCP: u8 = 6;

pub(super) const UDP: u8 = 17;

/// A member included in a connectivity test.
#[derive(Clone, Debug)]
pub struct MemberUnderTest {
    pub pod: String,
    pub namespace: String,
    pub location: PodLocation,
    pub address: IpAddr,
    /// Flows that this member leaves unencrypted regardless of the group's rules.
    pub bypass: Vec<Exception>,
    /// The GroupMember's `direction`, which determines whether outbound traffic is encrypted.
    pub direction: MemberDirection,
}

/// The result of probing one member from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbeReport {
    pub from: String,
    pub to: String,
    /// Protocol and ports of the probe; `None` if the group protects no traffic between the two
    /// members.
    pub by: Option<String>,
    /// Whether an encrypted response arrived; `None` if no probe was sent.
    pub answered: Option<bool>,
    /// Number of unencrypted probe and response packets; `None` if unknown.
    #[serde(rename = "inClear")]
    pub unencrypted: Option<u64>,
    /// The reason why no response arrived.
    pub error: Option<String>,
}

/// The probe result printed by `gm-sidecar reach --watch`.
#[derive(Debug, PartialEq, Eq, Deserialize)]
struct ProbeOutcome {
    error: Option<String>,
    clear: Option<u64>,
}

impl ProbeOutcome {
    /// Merges this UDP probe's result with `other`, the result for the opposite direction.
    ///
    /// The merged result succeeds if `self` succeeded, even if `other` failed. Its plaintext count
    /// is the larger of the two counts. A sum could count a packet twice, once in each pod.
    fn merge_reverse_probe(self, other: Self) -> Self {
        let error = self.error.map(|error| match other.error {
            Some(other) => format!("{error}; {other}"),
            None => error,
        });
        let plaintext = self.clear.max(other.clear);
        Self { error, clear: plaintext }
    }
}

/// The change in one member's packet counters during the test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CounterDelta {
    pub pod: String,
    pub encrypted: u64,
    pub decrypted: u64,
    /// Packets dropped by the member's data path, by reason.
    pub dropped: BTreeMap<String, u64>,
    /// Number of packets that the member's firewall dropped because they should have been
    /// encrypted.
    pub clear_dropped: u64,
}

/// Computes the counter increases between two status snapshots of a member.
pub fn compute_counter_delta(pod: &str, before: &Value, after: &Value) -> CounterDelta {
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    // Compute the increase of each counter, and omit unchanged counters. `pointer` is the JSON
    // pointer to a map of counters.
    let increases = |pointer: &str| -> BTreeMap<String, u64> {
        let earlier = before.pointer(pointer).unwrap_or(&Value::Null);
        let now = after.pointer(pointer).and_then(Value::as_object);
        now.into_iter()
            .flatten()
            .map(|(name, it)| (name.clone(), count(it).saturating_sub(count(&earlier[name]))))
            .filter(|(_, growth)| *growth > 0)
            .collect()
    };
    let packets = increases("/packets");
    let mut plaintext = increases("/guard/drops");
    plaintext.retain(|rule, _| rule.starts_with("clear_"));
    CounterDelta {
        pod: pod.to_owned(),
        encrypted: packets.get("sent").copied().unwrap_or(0),
        decrypted: packets.get("received").copied().unwrap_or(0),
        dropped: increases("/drops"),
        clear_dropped: plaintext.values().sum(),
    }
}

/// Returns whether every probe that was sent got an encrypted response and no plaintext was seen.
pub fn all_probes_passed(probes: &[ProbeReport]) -> bool {
    let answered = probes.iter().all(|probe| probe.answered != Some(false));
    answered && count_plaintext_packets(probes) == 0
}

/// Returns the total number of unencrypted probe and response packets.
pub fn count_plaintext_packets(probes: &[ProbeReport]) -> u64 {
    probes.iter().filter_map(|probe| probe.unencrypted).sum()
}

/// Sends a probe from a member and waits for the response. `flow` gives the probe's addresses,
/// protocol and ports. The target is another member or a Service's TCP port.
pub async fn send_probe(
    connection: &Connection,
    from: &str,
    to: &str,
    flow: Option<Flow>,
) -> ProbeReport {
    let mut probe = ProbeReport {
        from: from.to_owned(),
        to: to.to_owned(),
        by: None,
        answered: None,
        unencrypted: None,
        error: Some("the group protects nothing between them".to_owned()),
    };
    let Some(flow) = flow else {
        return probe;
    };
    let forward = exec_probe_in_pod(connection, from, flow);
    let outcome = if flow.protocol == UDP {
        // The target's kernel replies to TCP and ICMP probes, but not to UDP probes. For UDP, both
        // pods send a probe at the same time, and each probe acts as the reply to the other.
        let (outcome, reverse) =
            tokio::join!(forward, exec_probe_in_pod(connection, to, flow.reversed()));
        outcome.merge_reverse_probe(reverse)
    } else {
        forward.await
    };
    probe.by = Some(describe_flow(flow));
    probe.answered = Some(outcome.error.is_none());
    probe.unencrypted = outcome.clear;
    probe.error = outcome.error;
    probe
}

async fn exec_probe_in_pod(connection: &Connection, pod: &str, flow: Flow) -> ProbeOutcome {
    let address = flow.destination.to_string();
    let (from, to) = flow.ports.unwrap_or_default();
    let request = ProbeRequest {
        target: (flow.destination, to).into(),
        protocol: flow.protocol,
        source_port: from,
    };
    let from = from.to_string();
    let to = to.to_string();
    let command = [
        PROGRAM,
        "reach",
        &address,
        "--protocol",
        protocol_name(flow),
        "--source-port",
        &from,
        "--port",
        &to,
        "--through",
        TUN_NAME,
        "--watch",
    ];
    let output = member::exec(connection, pod, &command).await;
    let output =
        member::retry_by_port_forward(output, connection, pod, PROBE_PATH, Some(json!(request)))
            .await;
    let outcome =
        output.map_err(|error| explain_outdated_sidecar(error).to_string()).and_then(|output| {
            serde_json::from_str(&output)
                .map_err(|error| format!("member {pod} returned an invalid probe result: {error}"))
        });
    outcome.unwrap_or_else(|error| ProbeOutcome { error: Some(error), clear: None })
}

/// Replaces a sidecar's command-line usage error with a hint that the sidecar is outdated.
fn explain_outdated_sidecar(error: ClusterError) -> ClusterError {
    let unknown = ["unexpected argument", "unrecognized subcommand"];
    match error {
        ClusterError::Member { pod, message } if unknown.iter().any(|it| message.contains(it)) => {
            ClusterError::Member {
                pod,
                message: "the member is older than this plugin and does not support the probe; recreate the pod to upgrade it to the operator's version"
                    .to_owned(),
            }
        }
        other => other,
    }
}

/// Returns the `--protocol` value for `gm-sidecar reach`.
fn protocol_name(flow: Flow) -> &'static str {
    match flow.protocol {
        TCP => "tcp",
        UDP => "udp",
        _ => "icmp",
    }
}

/// Formats a flow's protocol and ports for display.
fn describe_flow(flow: Flow) -> String {
    let protocol = protocol_name(flow).to_uppercase();
    match flow.ports {
        Some((from, to)) => format!("{protocol} from port {from} to {to}"),
        None => protocol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn state(sent: u64, plaintext: u64, replayed: u64) -> Value {
        json!({
            "packets": {"sent": sent, "received": sent},
            "drops": {"replayed": replayed, "no_policy": 0},
            "guard": {"drops": {"clear_inbound": plaintext, "other": 5}},
        })
    }

    fn probe(answered: Option<bool>, plaintext: Option<u64>) -> ProbeReport {
        ProbeReport {
            from: "a".to_owned(),
            to: "b".to_owned(),
            by: None,
            answered,
            unencrypted: plaintext,
            error: None,
        }
    }

    #[test]
    fn counter_delta_includes_only_increases() {
        let difference = compute_counter_delta("a", &state(10, 1, 2), &state(14, 1, 5));
        assert_eq!((difference.encrypted, difference.decrypted), (4, 4));
        assert_eq!(difference.clear_dropped, 0);
        assert_eq!(difference.dropped, BTreeMap::from([("replayed".to_owned(), 3)]));
    }

    #[test]
    fn reports_outdated_sidecar() {
        let explain = |message: &str| {
            let pod = "wan/a".to_owned();
            let message = message.to_owned();
            explain_outdated_sidecar(ClusterError::Member { pod, message }).to_string()
        };
        let old = explain("error: unexpected argument '--protocol' found");
        assert!(old.contains("older than this plugin"), "{old}");
        let timeout = "no response from 10.1.0.3 arrived on getvpn0 within 3 s";
        assert!(explain(timeout).ends_with(timeout));
    }

    #[test]
    fn missing_response_fails_and_unprotected_pairs_are_ignored() {
        assert!(all_probes_passed(&[probe(Some(true), Some(0)), probe(None, None)]));
        assert!(!all_probes_passed(&[probe(Some(true), Some(0)), probe(Some(false), Some(0))]));
    }

    #[test]
    fn plaintext_packet_fails_despite_responses() {
        let probes = [probe(Some(true), Some(0)), probe(Some(true), Some(2))];
        assert!(!all_probes_passed(&probes));
        assert_eq!(count_plaintext_packets(&probes), 2);
    }

    #[test]
    fn udp_probe_uses_forward_result_and_plaintext_count_of_either_end() {
        let parse = |text: &str| serde_json::from_str::<ProbeOutcome>(text).expect("an outcome");
        let succeeded = || parse(r#"{"error":null,"clear":0}"#);
        let timed_out = || parse(r#"{"error":"no answer","clear":3}"#);
        let expected = ProbeOutcome { error: None, clear: Some(3) };
        assert_eq!(succeeded().merge_reverse_probe(timed_out()), expected);
        assert_eq!(timed_out().merge_reverse_probe(succeeded()), timed_out());
    }
}
