//! Reads what the sets of the roster's table hold, in the kernel or in the tracer.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::{CountedFlow, ExposureReason, Flow, FlowDirection, Treatment};
use gm_core::ip::flow::SocketPair;
use gm_feed::{CounterKind, FlowCounter, Observation};

use crate::nft::{ListedElement, encode_fields, set_key};
use crate::rules::flow_sets::FlowSet;
use crate::{Reason, Rules};

const FAMILIES: [&str; 2] = ["ipv4", "ipv6"];

pub trait RosterSets: Sized {
    type Error;

    /// Fails if the set or the table does not exist.
    fn list(&mut self, set: String) -> Result<Vec<ListedElement>, Self::Error>;

    /// Returns those of the `open` connections that the table resets.
    fn read_resets(
        &mut self,
        open: impl IntoIterator<Item = SocketPair>,
    ) -> Result<BTreeSet<SocketPair>, Self::Error> {
        let elements = read_sets(self, "resets", &FAMILIES)?;
        let keys: BTreeSet<_> = elements.into_iter().map(|element| element.key).collect();
        Ok(open.into_iter().filter(|pair| keys.contains(&encode_fields(&set_key(*pair)))).collect())
    }

    /// Returns the addresses to which the table lets no plaintext leave.
    fn read_protected_addresses(&mut self) -> Result<BTreeSet<IpAddr>, Self::Error> {
        let members = &read_addresses(self, "members")? - &read_addresses(self, "sends_plain")?;
        // The tables of older releases lack this set.
        Ok(&members | &read_addresses(self, "former").unwrap_or_default())
    }

    /// Reads the counters of the `sets`.
    fn read_counters(
        &mut self,
        sets: impl Iterator<Item = FlowSet>,
    ) -> Result<Vec<FlowCounter>, Self::Error> {
        let mut counters = Vec::new();
        for set in sets {
            for element in read_sets(self, &format!("{}_peers", set.name()), &FAMILIES)? {
                let mut counter = to_counter(&element, set.treatment, set.direction, set.timeout());
                counter.flow.peer = element.address();
                counters.push(counter);
            }
            for element in read_sets(self, &set.name(), &["ipv4", "ipv6", "full"])? {
                let mut counter = to_counter(&element, set.treatment, set.direction, set.timeout());
                if let Some((peer, protocol, port)) = element.flow() {
                    let flow = &mut counter.flow;
                    (flow.peer, flow.protocol, flow.port) = (Some(peer), protocol, port);
                }
                counters.push(counter);
            }
        }
        Ok(counters)
    }

    /// Returns the addresses of members that exchanged packets with this pod. They are recorded
    /// only while the pod is migrating to encryption (before the `Bidirectional` step).
    fn read_peer_addresses(&mut self) -> Result<BTreeSet<IpAddr>, Self::Error> {
        read_addresses(self, "peers")
    }
}

fn read_addresses<S: RosterSets>(sets: &mut S, name: &str) -> Result<BTreeSet<IpAddr>, S::Error> {
    Ok(read_sets(sets, name, &FAMILIES)?.iter().filter_map(ListedElement::address).collect())
}

fn read_sets<S: RosterSets>(
    sets: &mut S,
    name: &str,
    suffixes: &[&str],
) -> Result<Vec<ListedElement>, S::Error> {
    let mut elements = Vec::new();
    for suffix in suffixes {
        elements.extend(sets.list([name, "_", suffix].concat())?);
    }
    Ok(elements)
}

fn to_counter(
    element: &ListedElement,
    treatment: Treatment,
    direction: FlowDirection,
    timeout: Duration,
) -> FlowCounter {
    FlowCounter {
        kind: if treatment == Treatment::Unclassified {
            CounterKind::Responses
        } else {
            CounterKind::Classified
        },
        flow: CountedFlow { direction, ..CountedFlow::overflow(treatment) },
        bytes: element.bytes,
        idle_seconds: u32::try_from(timeout.saturating_sub(element.expires_in).as_secs())
            .unwrap_or(u32::MAX),
    }
}

/// Returns what the `counters` and the kernel's `rules` say about the member's plaintext.
pub fn observe_plaintext(rules: &Rules, counters: &[FlowCounter]) -> Observation {
    let mut seen = Observation {
        denies_outsiders: rules.pod.denies_outsiders,
        outgoing_plaintext: rules.outgoing_plaintext(),
        ..Observation::default()
    };
    for FlowCounter { flow, idle_seconds, .. } in counters {
        let CountedFlow { direction, protocol, port, .. } = *flow;
        let reason = match flow.treatment {
            Treatment::Outsider => ExposureReason::Outsider,
            Treatment::Migrating => ExposureReason::Migrating,
            Treatment::NoRule => ExposureReason::NoRule,
            Treatment::Exception => ExposureReason::Exception,
            _ if flow.drop_reason.as_deref() == Some(Reason::PlaintextForbidden.label()) => {
                ExposureReason::Refused
            }
            _ => continue,
        };
        if let Some(peer) = flow.peer.filter(|_| protocol != 0) {
            seen.flows.push((Flow { reason, direction, peer, protocol, port }, *idle_seconds));
        } else if reason != ExposureReason::Refused {
            let latest = |known: Option<u32>| known.into_iter().chain([*idle_seconds]).min();
            seen.seconds_since_overflow = latest(seen.seconds_since_overflow);
            if direction == FlowDirection::Outbound && reason != ExposureReason::Exception {
                seen.seconds_since_outbound_overflow = latest(seen.seconds_since_outbound_overflow);
            }
        }
    }
    seen
}
