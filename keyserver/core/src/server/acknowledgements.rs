//! Handles G-IKEv2 and GDOI rekey acknowledgements.

use std::net::SocketAddr;
use std::time::Instant;

use gikev2::exchange::datagram::strip_non_esp_marker;
use gikev2::rekey::acknowledgement;

use super::KeyServer;
use crate::audit::AuditEvent;
use crate::identity::MemberIdentity;
use crate::state::group::Group;
use crate::state::membership::Member;
use crate::{gdoi_policy, keying_material};

impl KeyServer {
    /// Processes a G-IKEv2 rekey acknowledgement. Returns `false` if the datagram is not an
    /// acknowledgement.
    pub(super) fn handle_acknowledgement(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) -> bool {
        let message = strip_non_esp_marker(local, remote, datagram);
        let Some(Ok(acknowledgement)) = message.map(acknowledgement::parse) else {
            return false;
        };
        let found = self.state.groups().iter().find_map(|(group_id, group)| {
            let member = group.members.get(acknowledgement.registration_id)?;
            let sent = group.sent.undelivered_rekeys().find(|sent| {
                gikev2::wire::RekeySpi::from(sent.message.spi) == acknowledgement.spi
                    && sent.matches_message_id(acknowledgement.message_id)
            })?;
            Some((*group_id, member, sent))
        });
        if let Some((group_id, member, sent)) = found
            && sent.has_recipient(member)
            && member.acknowledges
            && acknowledgement.verify(&member.acknowledgement_key.to_secret())
        {
            self.record_acknowledgement(now, group_id, sent.number, member.registration_id);
        }
        true
    }

    /// Processes a GROUPKEY-PUSH acknowledgement (RFC 8263). Any holder of the KEK can forge an
    /// acknowledgement for any member.
    pub(super) fn handle_push_acknowledgement(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        message: &[u8],
    ) {
        let Ok(acknowledgement) = gdoi::push::acknowledgement::parse(message) else {
            return;
        };
        let identity = MemberIdentity::new(&acknowledgement.identity, None);
        let found = self.state.groups().iter().find_map(|(group_id, group)| {
            let sent = group.sent.undelivered_rekeys().find(|sent| {
                gdoi_policy::derive_kek_spi(sent.message.spi) == acknowledgement.spi
                    && sent.matches_gdoi_sequence_number(acknowledgement.sequence)
            })?;
            // Verify with both the current and the previous KEK. A rekey that replaces the KEK is
            // acknowledged with the previous KEK.
            let mut keks =
                keying_material::extract_gdoi_keks(&group.rekey_sa.as_ref()?.keying_material);
            let authentic = keks.any(|bytes| {
                let kek = gikev2::Secret::from_slice(bytes);
                gdoi::push::Kek::new(acknowledgement.spi, &kek)
                    .is_some_and(|kek| acknowledgement.verify(&kek))
            });
            let member = authentic.then(|| find_ack_sender(group, &identity, remote))??;
            sent.has_recipient(member).then_some((*group_id, sent.number, member.registration_id))
        });
        if let Some((group_id, number, registration_id)) = found {
            self.record_acknowledgement(now, group_id, number, registration_id);
        }
    }

    /// Records that a member acknowledged the given rekey. The caller must have authenticated the
    /// acknowledgement.
    fn record_acknowledgement(
        &mut self,
        now: Instant,
        group_id: u32,
        number: u64,
        registration_id: u64,
    ) {
        let delivery = self.work.get_mut(&group_id).map(|work| &mut work.delivery);
        if !delivery.is_some_and(|it| it.handle_acknowledgement(now, number, registration_id)) {
            return;
        }
        self.registrations.acknowledged_at.insert(registration_id, self.clock.unix_ms_at(now));
        let sent = self.find_sent_rekey(group_id, number);
        self.audit.push_back(AuditEvent::Acknowledged {
            group: self.group_name(group_id),
            registration_id,
            message_id: sent.map_or(0, |sent| sent.message.message_id),
        });
    }
}

/// Finds the GDOI member that sent an acknowledgement. Matches by source address first, then by the
/// ID in the acknowledgement (`claimed`).
///
/// That ID is always the member's local IP address. It is unreliable, because a member that uses a
/// certificate or is behind NAT is registered under another identity.
fn find_ack_sender<'a>(
    group: &'a Group,
    claimed: &MemberIdentity,
    remote: SocketAddr,
) -> Option<&'a Member> {
    let claimed = group.members.find_by_identity(claimed);
    let claimed = claimed.filter(|member| member.uses_gdoi());
    let matches_remote = |member: &&Member| member.uses_gdoi() && member.remote == remote;
    claimed
        .filter(matches_remote)
        .or_else(|| group.members.iter().filter(matches_remote).last())
        .or(claimed)
}
