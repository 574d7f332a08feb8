//! Turns the kernel's counters into the [`TrafficCounts`] that a member sends.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crds::feed::{CountedFlow, FlowDirection, TrafficCounts, Verdict};
use crds::member_config::{FlowEntry, Ports};

/// Number of flows of each verdict that wait to be sent. Further ones count as overflow.
const MAX_PENDING_FLOWS: usize = 1024;
/// Time for which a plaintext flow is listed after its last packet. A restart or a broken stream
/// may then lose its bytes, but not the fact.
const PLAINTEXT_REPEAT_SECONDS: u32 = 60;

/// The kernel set that a counter is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CounterKind {
    /// The flow's treatment is known.
    Classified,
    /// Unencrypted responses. They have the treatment of their requests.
    Responses,
}

#[derive(Clone, Debug)]
pub struct FlowCounter {
    pub kind: CounterKind,
    pub flow: CountedFlow,
    pub bytes: u64,
    pub idle_seconds: u32,
}

#[derive(Debug, Default)]
pub struct TrafficMeter {
    /// The counters at the last reading.
    previous: Option<BTreeMap<(CounterKind, CountedFlow), u64>>,
    /// The bytes and the time of the last packet of each flow.
    pending: BTreeMap<Verdict, BTreeMap<CountedFlow, (u64, Instant)>>,
    /// `None` if the next message should not wait.
    next_message: Option<Instant>,
}

impl TrafficMeter {
    /// Adds what the `counters` have gained. If they are `inherited`, an earlier process has
    /// reported their first values. `explain` completes each flow.
    pub fn record(
        &mut self,
        mut counters: Vec<FlowCounter>,
        inherited: bool,
        now: Instant,
        explain: impl Fn(&mut CountedFlow),
    ) {
        let (previous, mut current) = (self.previous.take(), BTreeMap::new());
        // A flow's reason can change, so its latest request must come last.
        counters.sort_by_key(|it| (it.kind, std::cmp::Reverse(it.idle_seconds)));
        let mut requests = BTreeMap::new();
        for FlowCounter {
            kind,
            mut flow,
            bytes,
            idle_seconds,
        } in counters
        {
            let (key, is_plaintext) = (
                (kind, flow.clone()),
                flow.treatment.verdict() == Verdict::Plaintext,
            );
            let before = previous
                .as_ref()
                .map_or(inherited.then_some(bytes), |it| it.get(&key).copied());
            current.insert(key, bytes);
            let connection = (flow.direction, flow.peer, flow.protocol, flow.port);
            match kind {
                CounterKind::Classified => {
                    requests.extend(is_plaintext.then_some((connection, flow.treatment)))
                }
                CounterKind::Responses => {
                    flow.treatment = requests.get(&connection).map_or(flow.treatment, |it| *it)
                }
            }
            // A counter starts again when its table is rebuilt.
            let gained = bytes.checked_sub(before.unwrap_or(0)).unwrap_or(bytes);
            if gained > 0 || (is_plaintext && idle_seconds < PLAINTEXT_REPEAT_SECONDS) {
                explain(&mut flow);
                self.next_message.take_if(|_| before.is_none());
                self.add(
                    flow,
                    gained,
                    now.checked_sub(Duration::from_secs(idle_seconds.into()))
                        .unwrap_or(now),
                );
            }
        }
        self.previous = Some(current);
    }

    fn add(&mut self, mut flow: CountedFlow, bytes: u64, seen: Instant) {
        let flows = self.pending.entry(flow.treatment.verdict()).or_default();
        if flows.len() >= MAX_PENDING_FLOWS && !flows.contains_key(&flow) {
            flow = CountedFlow::overflow(flow.treatment);
        }
        let entry = flows.entry(flow).or_insert((0, seen));
        *entry = (entry.0.saturating_add(bytes), entry.1.max(seen));
    }

    /// Makes the next call of [`Self::poll_messages`] return something.
    pub fn hurry(&mut self) {
        self.next_message = None;
    }

    /// Returns the messages that are due.
    pub fn poll_messages(&mut self, now: Instant) -> Vec<TrafficCounts> {
        if self.next_message.is_some_and(|it| now < it) {
            return Vec::new();
        }
        self.next_message = Some(now + TrafficCounts::INTERVAL);
        let idle =
            |seen| u32::try_from(now.saturating_duration_since(seen).as_secs()).unwrap_or(u32::MAX);
        let pending = std::mem::take(&mut self.pending).into_values().flatten();
        let flows = Vec::from_iter(pending.map(|(flow, (bytes, seen))| (flow, bytes, idle(seen))));
        let chunks = flows
            .chunks(TrafficCounts::MAX_FLOWS)
            .chain(flows.is_empty().then_some(&[][..]));
        chunks
            .map(|it| TrafficCounts {
                pod: String::new(),
                flows: it.to_vec(),
            })
            .collect()
    }
}

/// Returns the name of the first entry that matches the peer and the server's port of `flow`.
pub fn find_bypass<'a>(entries: &'a [FlowEntry], flow: &CountedFlow) -> Option<&'a str> {
    let peer = flow.peer?;
    let matches = |entry: &&FlowEntry| {
        let (server, client) = match flow.direction {
            FlowDirection::Inbound => (&entry.source_ports, &entry.destination_ports),
            FlowDirection::Outbound => (&entry.destination_ports, &entry.source_ports),
        };
        entry.protocol.is_none_or(|it| it.0 == flow.protocol)
            && entry.destination.is_none_or(|it| it.contains(&peer))
            && ((server.is_empty() && client.is_empty())
                || server.iter().any(|Ports(it)| it.contains(&flow.port)))
    };
    entries.iter().find(matches)?.name.as_deref()
}

#[cfg(test)]
mod tests {
    use crds::feed::{MAX_REQUEST_BYTES, Request, Treatment, encode};

    use super::*;

    fn counter(kind: CounterKind, treatment: Treatment, port: u16, bytes: u64) -> FlowCounter {
        let flow = CountedFlow {
            peer: Some([0xffff; 8].into()),
            port,
            ..CountedFlow::overflow(treatment)
        };
        FlowCounter {
            kind,
            flow,
            bytes,
            idle_seconds: 0,
        }
    }

    fn send(
        meter: &mut TrafficMeter,
        counters: Vec<FlowCounter>,
        inherited: bool,
    ) -> Vec<TrafficCounts> {
        let now = Instant::now();
        meter.record(counters, inherited, now, |it| {
            it.bypass = it.peer.map(|_| "x".repeat(70))
        });
        meter.hurry();
        meter.poll_messages(now)
    }

    #[test]
    fn each_byte_is_sent_once_and_plaintext_survives_a_restart() {
        let mut meter = TrafficMeter::default();
        for (value, expected) in [
            (100, vec![0]),
            (130, vec![60, 30]),
            (130, vec![0]),
            (5, vec![10, 5]),
        ] {
            let counters = vec![
                counter(CounterKind::Responses, Treatment::Unclassified, 53, value),
                counter(CounterKind::Classified, Treatment::Exception, 53, value),
                counter(CounterKind::Classified, Treatment::Encrypted, 80, value),
            ];
            let flows = send(&mut meter, counters, true).remove(0).flows;
            assert_eq!(flows[0].0.treatment, Treatment::Exception);
            assert_eq!(Vec::from_iter(flows.iter().map(|it| it.1)), expected);
        }
    }

    #[test]
    fn overflow_keeps_the_bytes_and_messages_fit_the_feed() {
        let counters = (60_000..63_000).map(|port| {
            counter(
                CounterKind::Classified,
                Treatment::PlaintextRefused,
                port,
                1 << 40,
            )
        });
        let messages = send(&mut TrafficMeter::default(), counters.collect(), false);
        let flows = Vec::from_iter(messages.iter().flat_map(|it| &it.flows));
        assert_eq!(
            (flows.len(), flows[0].0.peer),
            (MAX_PENDING_FLOWS + 1, None)
        );
        assert_eq!(flows.iter().map(|it| it.1).sum::<u64>(), 3000 << 40);
        assert!(
            messages
                .into_iter()
                .all(|it| (encode(&Request::Traffic(it)).len() as u64) < MAX_REQUEST_BYTES - 100)
        );
    }
}
