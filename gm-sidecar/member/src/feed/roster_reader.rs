//! Reads the sets of the roster's table.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::{CountedFlow, ExposureReason, Flow, FlowDirection, Treatment};
use gm_core::feed::{CounterKind, FlowCounter};

use crate::kernel::netfilter::conntrack_table::{SocketPair, set_key};
use crate::kernel::netfilter::layout::TableId;
use crate::kernel::netfilter::messages::ListedElement;
use crate::kernel::netfilter::set_elements::{SetElementClient, encode_fields};
use crate::kernel::nftables::flow_sets::FlowSet;
use crate::kernel::open_connections;

const FAMILIES: [&str; 2] = ["ipv4", "ipv6"];

pub(super) struct RosterReader {
    netlink: SetElementClient,
    member: String,
}

impl RosterReader {
    pub(super) fn new(member: &str) -> Self {
        Self { netlink: SetElementClient::default(), member: member.to_owned() }
    }

    /// Returns the addresses to which the table lets no plaintext leave.
    pub(super) fn read_protected_addresses(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        let members = &self.read_addresses("members")? - &self.read_addresses("sends_plain")?;
        // The tables of older releases lack this set.
        Ok(&members | &self.read_addresses("former").unwrap_or_default())
    }

    /// Returns the open connections that the table resets.
    pub(super) fn read_resets(&mut self) -> io::Result<BTreeSet<SocketPair>> {
        let keys =
            BTreeSet::from_iter(self.read_sets("resets", &FAMILIES)?.into_iter().map(|it| it.key));
        let open = open_connections::list_on_wire()?.into_keys();
        Ok(open.filter(|it| keys.contains(&encode_fields(&set_key(*it)))).collect())
    }

    /// Reads the counters of the `sets`.
    pub(super) fn read_counters(
        &mut self,
        sets: impl Iterator<Item = FlowSet>,
    ) -> io::Result<Vec<FlowCounter>> {
        let mut counters = Vec::new();
        for set in sets {
            for element in self.read_sets(&format!("{}_peers", set.name()), &FAMILIES)? {
                let mut counter = to_counter(&element, set.treatment, set.direction, set.timeout());
                counter.flow.peer = element.address();
                counters.push(counter);
            }
            for element in self.read_sets(&set.name(), &["ipv4", "ipv6", "full"])? {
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
    pub(super) fn read_peer_addresses(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        self.read_addresses("peers")
    }

    fn read_addresses(&mut self, name: &str) -> io::Result<BTreeSet<IpAddr>> {
        let elements = self.read_sets(name, &FAMILIES)?;
        Ok(elements.iter().filter_map(ListedElement::address).collect())
    }

    fn read_sets(&mut self, name: &str, suffixes: &[&str]) -> io::Result<Vec<ListedElement>> {
        let (table, mut elements) = (TableId::Roster.name(&self.member), Vec::new());
        for suffix in suffixes {
            elements.extend(self.netlink.list_elements(&table, format!("{name}_{suffix}"))?);
        }
        Ok(elements)
    }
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

/// Returns the flows whose requests are plaintext, each with its idle time in seconds. Also returns
/// the seconds since such a flow last did not fit.
pub(super) fn select_exposed(counters: &[FlowCounter]) -> (Vec<(Flow, u32)>, Option<u32>) {
    let (mut flows, mut overflows) = (Vec::new(), Vec::new());
    for counter in counters {
        let CountedFlow { direction, protocol, port, .. } = counter.flow;
        let reason = match counter.flow.treatment {
            Treatment::Outsider => ExposureReason::Outsider,
            Treatment::Migrating => ExposureReason::Migrating,
            Treatment::NoRule => ExposureReason::NoRule,
            Treatment::Exception => ExposureReason::Exception,
            _ => continue,
        };
        match counter.flow.peer.filter(|_| protocol != 0) {
            Some(peer) => {
                flows.push((Flow { reason, direction, peer, protocol, port }, counter.idle_seconds))
            }
            None => overflows.push(counter.idle_seconds),
        }
    }
    (flows, overflows.into_iter().min())
}
