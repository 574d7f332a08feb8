//! Evicts (bans) identities that are not currently registered.
//!
//! This is needed if a gateway is stolen while switched off, or to repeat an eviction after the key
//! servers lost their state.
//!
//! The eviction command requires a registered member, so the key server first registers a
//! placeholder with no address and no usable keys.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Instant;

use crds_base::admin::request::RekeyAccepted;
use gikev2::Entropy;

use super::KeyServer;
use super::admin::AdminResponse;
use crate::identity::MemberIdentity;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, RegisterParams};
use crate::state::key_tree::REGISTRATION_ENTROPY_LEN;

/// Dummy member address, used when an identity is registered only in order to evict it. Nothing is
/// sent to this address.
const PLACEHOLDER_MEMBER_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

impl KeyServer {
    /// Builds the admin API response to an eviction request when the member is already evicted.
    pub(super) fn build_already_evicted_response(&self, group_id: u32) -> AdminResponse {
        let group = self.state.group(group_id);
        AdminResponse::Rekeyed(RekeyAccepted {
            generation: group.map_or(0, |group| group.generation),
            members: 0,
        })
    }

    /// Proposes a placeholder registration for `identity`, because only registered members can be
    /// evicted.
    ///
    /// A failover can interrupt the eviction and leave the placeholder behind. The placeholder
    /// never acknowledges rekeys, so the key server eventually removes it as unresponsive.
    pub(super) fn register_placeholder_member(
        &mut self,
        now: Instant,
        group_id: u32,
        identity: MemberIdentity,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        let register = RegisterParams {
            group_id,
            identity,
            other_names: Vec::new(),
            sender_ids: 0,
            local: PLACEHOLDER_MEMBER_ADDRESS,
            remote: PLACEHOLDER_MEMBER_ADDRESS,
            acknowledges: true,
            acknowledgement_key: SecretBytes::random(32, entropy),
            fragmentation: true,
            used_traffic_keys: Vec::new(),
            tree_entropy: SecretBytes::random(REGISTRATION_ENTROPY_LEN, entropy),
            key_server: self.endpoint.name.clone(),
        };
        self.propose_action(now, Action::Register(Box::new(register)), entropy)
    }
}
