//! Lists, moves and wakes the pod's open TCP connections. All of this blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use crds::feed::MigrationStep;
use gm_core::ip::flow::SocketPair;
use gm_feed::OpenConnection;
use gm_firewall::layout::{ENCRYPTED_FLOW, NEW_OWNER_FLOW};

use super::Feed;
use crate::agent_channel::{self, Call};
use crate::kernel::open_connections::{self, TcpSockets};

impl Feed {
    /// See [`gm_feed::MemberFeed::poll_listing`].
    pub(super) fn reset_connections(&self, vacated: &BTreeSet<IpAddr>) {
        // A listing also shows which of the earlier resets are over.
        let is_needed =
            !self.lock_state().elements.resets.is_empty() || self.may_have_flow(vacated);
        let listed = if is_needed { open_connections::list_on_wire() } else { Ok(BTreeMap::new()) };
        let listed = listed.inspect_err(
            |error| tracing::warn!(%error, "cannot list the pod's open connections; retrying"),
        );
        let describe = |(on_wire, mark): (SocketPair, u32)| OpenConnection {
            on_wire,
            is_with_new_owner: mark & (ENCRYPTED_FLOW | NEW_OWNER_FLOW) == NEW_OWNER_FLOW,
        };
        let open = listed.ok().map(|all| all.into_iter().map(describe).collect::<Vec<_>>());
        self.update(|state| state.feed.handle_connections(vacated, open.as_deref()));

        // Without its rule, the packet would make the peer's address look like a member's.
        let applied =
            self.running().ok().and_then(|running| running.kernel.status().applied.clone());
        if let Some(applied) = applied.filter(|applied| !applied.elements.resets.is_empty()) {
            self.trigger_acks(|connection| applied.elements.resets.contains(&connection));
        }
    }

    fn may_have_flow(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        let Ok(running) = self.running() else { return true };
        running.kernel.may_have_flow(|address| addresses.contains(address))
    }

    /// See [`gm_feed::Action::FindConnections`].
    pub(super) fn find_connections(&self, frontends: &BTreeSet<IpAddr>) {
        let is_found = self.may_have_flow(frontends);
        self.lock_state().feed.handle_found_connections(frontends, is_found);
    }

    pub(super) fn adopt_connections(&self) {
        match self.move_nat_entries_into_pod() {
            Ok(unmoved) => self.update(|state| state.feed.handle_unmoved(unmoved)),
            Err(error) => {
                tracing::warn!(%error, "cannot list the pod's open connections; they may be reset")
            }
        }
    }

    /// Returns the connections that the node still translates.
    fn move_nat_entries_into_pod(&self) -> io::Result<Vec<SocketPair>> {
        let open = TcpSockets::list()?.open;
        let adoption = self.read(|feed| feed.plan_adoption(&open));
        let untranslated =
            open_connections::select_tracked(adoption.to_services.into_iter(), |flow| {
                !flow.has_nat()
            })?;
        if !adoption.is_needed || self.lock_state().rules.uid_on_node.is_none() {
            return Ok(untranslated);
        }
        let call = Call::AdoptConnections {
            services: untranslated.iter().map(|connection| connection.destination).collect(),
            hosts: adoption.hosts,
        };
        let result =
            self.running()?.kernel.flow_addresses.invalidate_by(|| agent_channel::call(&call));
        Ok(result.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot take over the pod's open connections from the node");
            untranslated
        }))
    }

    pub(super) fn send_keepalives(&self) {
        self.trigger_acks(|connection| {
            self.read(|feed| feed.step_with(connection.destination.ip()))
                == Some(MigrationStep::InboundOnly)
        });
    }

    fn trigger_acks(&self, is_selected: impl Fn(SocketPair) -> bool) {
        let write = |packet: &[u8]| self.running()?.tun.write(packet);
        if let Err(error) = open_connections::trigger_acks(write, is_selected) {
            tracing::debug!(%error, "cannot send keepalives on the pod's open connections");
        }
    }
}
