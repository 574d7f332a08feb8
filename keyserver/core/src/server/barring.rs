//! Evicting somebody who is not registered: a gateway that was stolen while it was switched off, or whoever was evicted from
//! a group whose key servers lost their state.
//!
//! An eviction is of a registration. So a record is made for who has none, with no key and no address, and evicted.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Instant;

use crds::admin::request::RekeyAccepted;
use gikev2::Entropy;

use super::KeyServer;
use super::admin::AdminAnswer;
use crate::identity::MemberIdentity;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, Register};
use crate::state::key_tree::JOIN_ENTROPY_OCTETS;

/// Where nobody is, and nothing is sent to.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

impl KeyServer {
    /// The answer for one that is evicted already.
    pub(super) fn evicted_before(&self, group_id: u32) -> AdminAnswer {
        let group = self.state.group(group_id);
        AdminAnswer::Rekeyed(RekeyAccepted {
            generation: group.map_or(0, |group| group.generation),
            members: 0,
        })
    }

    /// Makes a record for `identity`, so that it can be evicted. Should another key server become the primary before that, the
    /// record goes like that of a member which acknowledges nothing.
    pub(super) fn record_absent(
        &mut self,
        now: Instant,
        group_id: u32,
        identity: MemberIdentity,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        let register = Register {
            group_id,
            identity,
            other_names: Vec::new(),
            sender_ids: 0,
            local: NOWHERE,
            remote: NOWHERE,
            acknowledges: true,
            acknowledgement_key: SecretBytes::random(32, entropy),
            fragmentation: true,
            used_traffic_keys: Vec::new(),
            tree_entropy: SecretBytes::random(JOIN_ENTROPY_OCTETS, entropy),
            key_server: self.own.name.clone(),
        };
        self.propose(now, Action::Register(Box::new(register)), entropy)
    }
}
