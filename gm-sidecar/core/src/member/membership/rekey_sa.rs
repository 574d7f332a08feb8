//! A member's Rekey SA, which GDOI calls the KEK, and the Sender-IDs for the keys that it brings.
//!
//! Both come from one registration and are replaced together. A rekey of an earlier epoch would
//! otherwise bring keys for which another member has the same Sender-IDs.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::rekey::receiver::Receiver;
use gikev2::wire::GroupSecurityAssociation;

use super::protocol::{Registration, RekeyPosition, RekeyReceiver};
use crate::member::traffic_keys::{AssignedSenderIds, TrafficKeys, compute_soft_expiry};

#[derive(Default)]
pub(super) struct RekeySa {
    receiver: Option<RekeyReceiver>,
    senders: AssignedSenderIds,
    /// Time at which the member re-registers, unless a rekey replaces the SA.
    soft_expiry: Option<Instant>,
    multicast_address: Option<SocketAddr>,
    /// The Message ID after the last rekey or registration that the member has applied.
    expected_message_id: Option<u32>,
}

impl RekeySa {
    pub(super) fn receiver(&self) -> Option<&RekeyReceiver> {
        self.receiver.as_ref()
    }

    pub(super) fn receiver_mut(&mut self) -> Option<&mut RekeyReceiver> {
        self.receiver.as_mut()
    }

    pub(super) fn senders(&self) -> &AssignedSenderIds {
        &self.senders
    }

    /// Returns `false` if there is no spare Sender-ID.
    pub(super) fn use_next_sender_id(&mut self, keys: &mut TrafficKeys) -> bool {
        keys.discard_first_sender_id(&mut self.senders)
    }

    pub(super) fn gikev2(&self) -> Option<&Receiver> {
        match self.receiver()? {
            RekeyReceiver::GIkev2(it) => Some(it),
            RekeyReceiver::Gdoi(_) => None,
        }
    }

    pub(super) fn position(&self) -> Option<RekeyPosition> {
        self.receiver()?.rekey_position()
    }

    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.receiver()?.expires_at()
    }

    pub(super) fn soft_expiry(&self) -> Option<Instant> {
        self.soft_expiry
    }

    pub(super) fn multicast_address(&self) -> Option<SocketAddr> {
        self.multicast_address
    }

    pub(super) fn install(
        &mut self,
        now: Instant,
        registration: &mut Registration,
        senders: AssignedSenderIds,
        behind: bool,
    ) -> Result<(), String> {
        registration.install_rekey_sa(now, &mut self.receiver, behind)?;
        self.senders = senders;
        self.update_multicast_address(registration.gsa());
        self.mark_applied();
        Ok(())
    }

    pub(super) fn mark_applied(&mut self) {
        self.expected_message_id =
            self.gikev2().and_then(|it| it.rekey_position()?.next_message_id);
    }

    /// Returns whether a rekey before this one was lost or rejected.
    pub(super) fn has_gap_before(&self, message_id: u32) -> bool {
        self.expected_message_id.is_some_and(|it| it < message_id)
    }

    pub(super) fn discard(&mut self) {
        (self.receiver, self.soft_expiry) = (None, None);
        self.senders = AssignedSenderIds::default();
    }

    pub(super) fn schedule_refresh(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.soft_expiry =
            self.expires_at().and_then(|at| compute_soft_expiry(now, at, Duration::ZERO, entropy));
    }

    pub(super) fn update_multicast_address(&mut self, gsa: &GroupSecurityAssociation) {
        let Some(policy) = gsa.rekey_sa_policy() else {
            return;
        };
        let destination = &policy.destination;
        let address = destination.addresses.start();
        let single = address == destination.addresses.end();
        self.multicast_address = (single && address.is_multicast())
            .then(|| SocketAddr::new(address, destination.ports.start));
    }
}
