//! Common interface over G-IKEv2 and GDOI: the initiator, the registration result and the rekey
//! receiver.

use std::net::SocketAddr;
use std::time::Instant;

use gikev2::wire::{GroupSecurityAssociation, Identification, Spi};
use gikev2::{Entropy, Secret, Transmit};

use crate::member::settings::proposal_name;

/// Evaluates an expression on an enum's inner value, whether the variant is `GIkev2` or `Gdoi`.
macro_rules! either {
    ($value:expr, $it:ident => $then:expr) => {
        match $value {
            Self::GIkev2($it) => $then,
            Self::Gdoi($it) => $then,
        }
    };
}

/// The member's side of a registration exchange.
pub(super) enum Initiator {
    GIkev2(Box<gikev2::initiator::Initiator>),
    Gdoi(Box<gdoi::initiator::Initiator>),
}

/// An event emitted by a G-IKEv2 or GDOI [`Initiator`].
pub(super) enum InitiatorEvent {
    GIkev2(gikev2::initiator::Event),
    Gdoi(gdoi::initiator::Event),
}

impl Initiator {
    pub(super) fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        match self {
            Self::GIkev2(it) => {
                it.handle_datagram(now, unix_time, local, remote, datagram, entropy);
            }
            Self::Gdoi(it) => {
                it.set_unix_time(unix_time);
                it.handle_datagram(now, local, remote, datagram, entropy);
            }
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        either!(self, it => it.handle_timeout(now, entropy));
    }

    pub(super) fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        either!(self, it => it.poll_timeout())
    }

    pub(super) fn poll_transmit(&mut self) -> Option<Transmit> {
        either!(self, it => it.poll_transmit())
    }

    pub(super) fn poll_event(&mut self) -> Option<InitiatorEvent> {
        match self {
            Self::GIkev2(it) => it.poll_event().map(InitiatorEvent::GIkev2),
            Self::Gdoi(it) => it.poll_event().map(InitiatorEvent::Gdoi),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        either!(self, it => it.is_closed())
    }

    /// Returns the local address and port. NAT traversal may change the port.
    pub(super) fn local_addr(&self) -> SocketAddr {
        either!(self, it => it.socket_addresses().0)
    }
}

/// The keys and policy received in a registration.
pub(super) enum Registration {
    GIkev2(Box<gikev2::initiator::Registration>),
    /// A GDOI registration, with its policy converted to a G-IKEv2 GSA.
    Gdoi(Box<gdoi::initiator::Registration>, GroupSecurityAssociation),
}

impl Registration {
    pub(super) fn gsa(&self) -> &GroupSecurityAssociation {
        match self {
            Self::GIkev2(it) => &it.gsa,
            Self::Gdoi(_, gsa) => gsa,
        }
    }

    /// Returns the keying material of the TEK with this SPI.
    pub(super) fn tek_secret(&self, spi: Spi) -> Option<&Secret> {
        match self {
            Self::GIkev2(it) => it.data.iter().find(|key| key.0 == spi).map(|key| &key.1),
            Self::Gdoi(it, ..) => {
                let key = it.keys.teks.iter().find(|key| key.spi == spi);
                key.map(|key| &key.encryption)
            }
        }
    }

    pub(super) fn sender_ids(&self) -> &[u32] {
        match self {
            Self::GIkev2(it) => &it.sender_ids,
            Self::Gdoi(it, ..) => it.keys.sender_ids.as_ref().map_or(&[], |ids| &ids.values),
        }
    }

    pub(super) fn has_rekey_sa(&self) -> bool {
        match self {
            Self::GIkev2(it) => it.rekey.is_some(),
            Self::Gdoi(it, ..) => it.keys.kek.is_some(),
        }
    }

    /// Returns the key server's authenticated identity.
    pub(super) fn peer_identity(&self) -> &Identification {
        match self {
            Self::GIkev2(it) => &it.peer,
            Self::Gdoi(it, ..) => &it.peer,
        }
    }

    pub(super) fn proposal_name(&self) -> String {
        match self {
            Self::GIkev2(it) => it.proposal.to_string(),
            Self::Gdoi(it, ..) => proposal_name(&it.proposal),
        }
    }

    /// Installs the registration's Rekey SA in `receiver`, which processes rekey messages. On
    /// error, `receiver` is unchanged.
    ///
    /// The receiver is recreated if the Rekey SA changes. The new one may belong to another epoch
    /// or to unrelated key servers. A late rekey on the old SA would then bring keys for which
    /// another member has this registration's Sender-IDs, and both would use the same nonces. It is
    /// also recreated if `behind` is set, which means that the key servers rolled back.
    pub(super) fn install_rekey_sa(
        &mut self,
        now: Instant,
        receiver: &mut Option<RekeyReceiver>,
        behind: bool,
    ) -> Result<(), String> {
        let keep_receiver = self.has_rekey_sa() && !behind;
        match (self, &mut *receiver) {
            (Self::GIkev2(it), Some(RekeyReceiver::GIkev2(known)))
                if keep_receiver
                    && known.rekey_position().map(|it| it.spi)
                        == it.gsa.rekey_sa_policy().map(|it| it.spi) =>
            {
                known.handle_registration(now, it).map_err(error_to_string)?;
            }
            (Self::Gdoi(it, ..), Some(RekeyReceiver::Gdoi(known)))
                if keep_receiver && known.has_same_kek_as(it) =>
            {
                known.apply_registration(now, it).map_err(error_to_string)?;
            }
            (Self::GIkev2(it), _) => {
                let new = gikev2::rekey::receiver::Receiver::from_registration(now, it);
                *receiver = new.map_err(error_to_string)?.map(Box::new).map(RekeyReceiver::GIkev2);
            }
            (Self::Gdoi(it, ..), _) => {
                let new = gdoi::push::receiver::Receiver::from_registration(now, it);
                *receiver = new.map_err(error_to_string)?.map(Box::new).map(RekeyReceiver::Gdoi);
            }
        }
        Ok(())
    }
}

fn error_to_string(error: impl ToString) -> String {
    error.to_string()
}

/// The Rekey SAs of a group; GDOI calls them KEKs.
pub(super) enum RekeyReceiver {
    GIkev2(Box<gikev2::rekey::receiver::Receiver>),
    Gdoi(Box<gdoi::push::receiver::Receiver>),
}

/// The current Rekey SA and the member's progress through its message sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RekeyPosition {
    GIkev2(gikev2::rekey::receiver::RekeyPosition),
    Gdoi(gdoi::push::receiver::LatestRekeyId),
}

impl RekeyReceiver {
    /// Returns whether this receiver has the Rekey SA for `message`. The message must not include
    /// the non-ESP marker.
    pub(super) fn has_sa_for_message(&self, message: &[u8]) -> bool {
        self.matches_protocol(message) && either!(self, it => it.matches_message_spi(message))
    }

    /// Returns whether `message` uses this receiver's protocol. A group may send both G-IKEv2 and
    /// GDOI rekeys to one multicast address.
    pub(super) fn matches_protocol(&self, message: &[u8]) -> bool {
        matches!(self, Self::Gdoi(_)) == gdoi::wire::is_gdoi_message(message)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        either!(self, it => it.handle_timeout(now));
    }

    pub(super) fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        either!(self, it => it.poll_timeout())
    }

    /// Returns the expiry time of the newest active Rekey SA.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        match self {
            Self::GIkev2(it) => it.expires_at(),
            Self::Gdoi(it) => it.active_kek().map(|(_, end)| end),
        }
    }

    pub(super) fn rekey_position(&self) -> Option<RekeyPosition> {
        match self {
            Self::GIkev2(it) => it.rekey_position().map(RekeyPosition::GIkev2),
            Self::Gdoi(it) => it.latest_rekey_id().map(RekeyPosition::Gdoi),
        }
    }

    /// Returns whether this receiver has accepted rekeys that are newer than `registration`.
    pub(super) fn is_newer_than(&self, registration: &Registration) -> bool {
        match (self, registration) {
            (Self::GIkev2(it), Registration::GIkev2(registration)) => {
                it.is_newer_than(registration)
            }
            (Self::Gdoi(it), Registration::Gdoi(registration, ..)) => {
                it.is_registration_outdated(registration)
            }
            _ => false,
        }
    }
}
