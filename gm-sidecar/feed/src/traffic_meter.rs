//! Turns the kernel's counters into the [`TrafficCounts`] that a member sends.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crds::feed::{CountedFlow, FlowDirection, TrafficCounts, Treatment, Verdict};
use crds::member_config::{FlowEntry, Ports};

/// Number of flows of each treatment that wait to be sent. Further ones lose their ports.
const MAX_PENDING_FLOWS: usize = 1024;
/// Number of peers that still fit then. Further ones count as overflow.
const MAX_PENDING_PEERS: usize = 256;
/// Time for which a plaintext flow is listed after its last packet. The operator may learn only
/// later whose address its peer has.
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
    pending: BTreeMap<Treatment, BTreeMap<CountedFlow, (u64, Instant)>>,
    /// All plaintext flows of the last reading, each with the time of its last packet.
    plaintext: Vec<(CountedFlow, Instant)>,
    /// The stream of the last message.
    stream: Option<u64>,
    is_finished: bool,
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
        let previous = self.previous.take();
        let mut current = BTreeMap::new();
        // A flow's reason can change, so its latest request must come last.
        counters.sort_by_key(|it| (it.kind, std::cmp::Reverse(it.idle_seconds)));
        let mut requests = BTreeMap::new();
        self.plaintext.clear();
        for FlowCounter { kind, mut flow, bytes, idle_seconds } in counters {
            let key = (kind, flow.clone());
            let is_plaintext = flow.treatment.verdict() == Verdict::Plaintext;
            let before =
                previous.as_ref().map_or(inherited.then_some(bytes), |it| it.get(&key).copied());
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
            if gained == 0 && !is_plaintext {
                continue;
            }
            explain(&mut flow);
            // An outsider's counter outlasts the start of `outsiders: Deny`. Only its new packets
            // are refused.
            if gained == 0 && flow.treatment.verdict() != Verdict::Plaintext {
                continue;
            }
            let idle = Duration::from_secs(idle_seconds.into());
            let seen = now.checked_sub(idle).unwrap_or(now);
            if is_plaintext {
                self.plaintext.push((flow.clone(), seen));
            }
            if gained > 0 || idle_seconds < PLAINTEXT_REPEAT_SECONDS {
                self.next_message.take_if(|_| before.is_none());
                self.add(flow, gained, seen);
            }
        }
        self.previous = Some(current);
    }

    fn add(&mut self, mut flow: CountedFlow, bytes: u64, seen: Instant) {
        let flows = self.pending.entry(flow.treatment).or_default();
        if flows.len() >= MAX_PENDING_FLOWS && !flows.contains_key(&flow) {
            (flow.protocol, flow.port) = (0, 0);
        }
        if flows.len() >= MAX_PENDING_FLOWS + MAX_PENDING_PEERS && !flows.contains_key(&flow) {
            flow = CountedFlow::overflow(flow.treatment);
        }
        let entry = flows.entry(flow).or_insert((0, seen));
        *entry = (entry.0.saturating_add(bytes), entry.1.max(seen));
    }

    /// Makes the next call of [`Self::poll_messages`] return something.
    pub fn hurry(&mut self) {
        self.next_message = None;
    }

    /// Marks the next messages as the member's last.
    pub fn finish(&mut self) {
        self.is_finished = true;
        self.hurry();
    }

    /// Returns the messages that are due on the feed's current `stream`. A new stream gets all
    /// plaintext flows again, so a broken one may lose their bytes, but not the fact.
    pub fn poll_messages(&mut self, stream: Option<u64>, now: Instant) -> Vec<TrafficCounts> {
        if std::mem::replace(&mut self.stream, stream) != stream {
            for (flow, seen) in self.plaintext.clone() {
                self.add(flow, 0, seen);
            }
        } else if self.next_message.is_some_and(|due| now < due) {
            return Vec::new();
        }
        self.next_message = Some(now + TrafficCounts::INTERVAL);
        let idle =
            |seen| u32::try_from(now.saturating_duration_since(seen).as_secs()).unwrap_or(u32::MAX);
        let pending = std::mem::take(&mut self.pending).into_values().flatten();
        let flows: Vec<_> =
            pending.map(|(flow, (bytes, seen))| (flow, bytes, idle(seen))).collect();
        let count = flows.len().div_ceil(TrafficCounts::MAX_FLOWS).max(1);
        let mut chunks = flows.chunks(TrafficCounts::MAX_FLOWS);
        let build = |number| TrafficCounts {
            pod: String::new(),
            flows: chunks.next().unwrap_or_default().to_vec(),
            sends_last: true,
            is_last: self.is_finished && number == count,
        };
        (1..=count).map(build).collect()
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
    use crds::feed::{MAX_REQUEST_BYTES, Request, encode};

    use super::*;

    fn counter(kind: CounterKind, treatment: Treatment, port: u16, bytes: u64) -> FlowCounter {
        let flow = CountedFlow {
            peer: Some([0xffff; 8].into()),
            port,
            ..CountedFlow::overflow(treatment)
        };
        FlowCounter { kind, flow, bytes, idle_seconds: 0 }
    }

    fn send(
        meter: &mut TrafficMeter,
        counters: Vec<FlowCounter>,
        inherited: bool,
    ) -> Vec<TrafficCounts> {
        let now = Instant::now();
        meter.record(counters, inherited, now, |it| it.bypass = it.peer.map(|_| "x".repeat(70)));
        meter.hurry();
        meter.poll_messages(None, now)
    }

    #[test]
    fn each_byte_is_sent_once_and_plaintext_survives_a_restart() {
        let mut meter = TrafficMeter::default();
        for (value, expected) in
            [(100, vec![0]), (130, vec![60, 30]), (130, vec![0]), (5, vec![10, 5])]
        {
            let counters = vec![
                counter(CounterKind::Responses, Treatment::Unclassified, 53, value),
                counter(CounterKind::Classified, Treatment::Exception, 53, value),
                counter(CounterKind::Classified, Treatment::Encrypted, 80, value),
            ];
            let flows = send(&mut meter, counters, true).remove(0).flows;
            assert_eq!(flows[0].0.treatment, Treatment::Exception);
            assert_eq!(flows.iter().map(|it| it.1).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn an_outsider_is_refused_only_with_new_packets() {
        let now = Instant::now();
        let mut meter = TrafficMeter::default();
        for (value, treatment, expected) in [
            (100, Treatment::Outsider, vec![100]),
            (100, Treatment::OutsiderRefused, vec![]),
            (160, Treatment::OutsiderRefused, vec![60]),
        ] {
            let counters = vec![counter(CounterKind::Classified, Treatment::Outsider, 80, value)];
            meter.record(counters, false, now, |flow| flow.treatment = treatment);
            meter.hurry();
            let flows = meter.poll_messages(None, now).remove(0).flows;
            assert_eq!(flows.iter().map(|flow| flow.1).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_new_stream_gets_old_plaintext_again() {
        let now = Instant::now() + Duration::from_secs(1000);
        let mut meter = TrafficMeter::default();
        let old = FlowCounter {
            idle_seconds: 600,
            ..counter(CounterKind::Classified, Treatment::NoRule, 80, 9)
        };
        let sent = [1, 1, 2].map(|stream| {
            meter.record(vec![old.clone()], false, now, |_| {});
            let messages = meter.poll_messages(Some(stream), now);
            let flows = messages.into_iter().flat_map(|message| message.flows);
            flows.map(|(_, bytes, idle)| (bytes, idle)).collect::<Vec<_>>()
        });
        assert_eq!(sent, [vec![(9, 600)], vec![], vec![(0, 600)]]);
    }

    #[test]
    fn overflow_keeps_the_bytes_and_other_peers_and_messages_fit_the_feed() {
        let refused = |port| {
            let treatment = Treatment::PlaintextRefused;
            counter(CounterKind::Classified, treatment, port, 1 << 40)
        };
        let other_peers = (0..1000).map(|number| {
            let mut counter = refused(80);
            counter.flow.peer = Some([0xfffe, number, 1, 1, 1, 1, 1, 1].into());
            counter
        });
        let counters = (60_000..62_000).map(refused).chain(other_peers);
        let mut meter = TrafficMeter::default();
        meter.finish();
        let messages = send(&mut meter, counters.collect(), false);
        let flows: Vec<_> = messages.iter().flat_map(|message| &message.flows).collect();
        let without_port = flows.iter().filter(|(flow, ..)| flow.port == 0);
        assert_eq!(without_port.count(), MAX_PENDING_PEERS + 1);
        assert_eq!(flows[0].0.peer, None);
        assert_eq!(flows.iter().map(|flow| flow.1).sum::<u64>(), 3000 << 40);
        let last = messages.iter().position(|message| message.is_last);
        assert_eq!(last, Some(messages.len() - 1));
        for message in messages {
            assert!((encode(&Request::Traffic(message)).len() as u64) < MAX_REQUEST_BYTES - 100);
        }
    }
}
