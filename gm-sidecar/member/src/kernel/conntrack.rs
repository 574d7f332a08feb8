//! Updates conntrack after a table has changed, as [`gm_firewall::conntrack`] decides.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use crds::feed::MigrationStep::InboundOnly;
use gm_firewall::Ruleset;
use gm_firewall::conntrack::{ChangedServices, ClearedMarks, ConntrackEntry};
use gm_firewall::layout::TableId;

use super::Kernel;
use crate::agent_channel::{self, Call};
use crate::kernel::netfilter::conntrack;
use crate::kernel::open_connections::udp_flows;

/// kube-proxy's timeout for half-closed connections. With the kernel's 60 s, a later response would
/// no longer be translated.
const CLOSE_WAIT_SECONDS: u32 = 3600;

/// `old` is `None` if the table is new or its earlier contents are unknown.
pub(super) fn update(kernel: &Kernel, table: TableId, old: Option<&Ruleset>, new: &Ruleset) {
    let result = match table {
        TableId::Connections if old.is_none() => {
            conntrack::raise_close_wait_timeout(CLOSE_WAIT_SECONDS).map(|()| 0)
        }
        TableId::Roster => match ClearedMarks::new(old, new) {
            Some(cleared)
                if old.is_none() || kernel.may_have_flow(|address| cleared.concerns(*address)) =>
            {
                conntrack::clear_marks(|entry| cleared.bits(entry))
            }
            _ => Ok(0),
        },
        TableId::Services => update_translations(kernel, old, new),
        TableId::SnatExemption if old.is_none() => {
            conntrack::delete_matching(ConntrackEntry::is_masqueraded_esp)
        }
        _ => Ok(0),
    };
    match result {
        Ok(0) => {}
        Ok(count) => tracing::info!(?table, count, "updated conntrack entries for new rules"),
        Err(error) => {
            tracing::warn!(?table, %error, "cannot update conntrack; open flows keep the old rules until they are idle")
        }
    }
}

/// Has the node agent move the flows to `services` into the pod, so that they keep their endpoints.
fn take_over_udp_flows(kernel: &Kernel, new: &Ruleset, services: BTreeSet<SocketAddr>) {
    let rules = &new.rules.pod;
    // The agent reads the node's whole table. A pod that joins has not tracked its flows yet.
    if rules.uid_on_node.is_some()
        && !services.is_empty()
        && (rules.step == InboundOnly || udp_flows::has_untranslated(&services).unwrap_or(true))
        && let Err(error) = kernel
            .flow_addresses
            .invalidate_by(|| agent_channel::call::<()>(&Call::AdoptUdpFlows { services }))
    {
        tracing::warn!(%error, "cannot take over the pod's UDP flows from the node");
    }
}

/// Moves UDP flows between the node and the pod, and has DNAT apply again to stale entries.
fn update_translations(kernel: &Kernel, old: Option<&Ruleset>, new: &Ruleset) -> io::Result<usize> {
    let Some(changed) = ChangedServices::new(old, new) else {
        return Ok(0);
    };
    // A pod that joins has not tracked its flows yet.
    if old.is_some()
        && new.rules.pod.step > InboundOnly
        && !kernel.may_have_flow(|address| changed.concerns(*address))
    {
        return Ok(0);
    }
    take_over_udp_flows(kernel, new, changed.added_udp.clone());
    if changed.may_move_udp() {
        udp_flows::restart(|entry| changed.has_moved(entry))?;
    }
    conntrack::delete_matching(|entry| changed.is_stale(entry))
}

/// Takes the UDP flows of a pod that joins over before the table of `new` Services is written. The
/// pod has no entries for its earlier requests, so that table would drop their responses.
pub(super) fn prepare_translations(kernel: &Kernel, new: &Ruleset) {
    if new.rules.pod.step == InboundOnly
        && let Some(changed) = ChangedServices::new(None, new)
    {
        take_over_udp_flows(kernel, new, changed.added_udp);
    }
}
