//! The Rekey SAs of a group as a member holds them: how they come in force, succeed each other, and end.

mod gsa_rekey;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::Secret;
use crate::exchange::delivery::{Deletes, InbandRekey, Registration};
use crate::keys::tree::WorkingKeyPath;
use crate::wire::private::PrivateUse;
use crate::wire::{GroupSecurityAssociation, Header, RekeySpi};

use super::error::RekeyError;
use super::rekey_sa::RekeySa;
use super::{content, time};

pub use gsa_rekey::{Accepted, Received};

/// Rekey SAs held at a time: the one in force, its successor, and those just replaced.
const MOST_REKEY_SAS: usize = 4;

/// Announced successors remembered.
const MOST_ANNOUNCED: usize = 16;

/// How long after its end a Rekey SA still recognises copies of its last message, to acknowledge them again.
const RECOGNITION: Duration = Duration::from_secs(60);

/// The Rekey SAs of one group, as a member holds them.
pub struct Receiver {
    /// Oldest first.
    sas: Vec<RekeySa>,
    working_key_path: WorkingKeyPath,
    acknowledgement: Option<(u64, Secret)>,
    announced: BTreeSet<RekeySpi>,
    /// DTD as last announced.
    deactivation_delay: Duration,
    /// What the key server's private-use numbers mean.
    private: PrivateUse,
    refused_policy: Option<GroupSecurityAssociation>,
}

/// How far the rekeys of a group have come, as a member knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The newest Rekey SA.
    spi: RekeySpi,
    /// The lowest Message ID that it still takes; `None` once they are used up.
    next_message_id: Option<u32>,
}

impl Receiver {
    /// The receiver of the group that `registration` joined; takes the working key path and a copy of the keys out
    /// of it. `None` when the group has no Rekey SA.
    ///
    /// # Errors
    ///
    /// [`RekeyError::Setup`] when policy, keys and AUTH_KEY do not fit together.
    pub fn from_registration(
        now: Instant,
        registration: &mut Registration,
    ) -> Result<Option<Self>, RekeyError> {
        let sa = content::registered_rekey_sa(now, registration).map_err(RekeyError::Setup)?;
        let Some(sa) = sa else {
            return Ok(None);
        };
        let mut receiver = Self {
            sas: Vec::new(),
            working_key_path: WorkingKeyPath::default(),
            acknowledgement: None,
            announced: BTreeSet::new(),
            deactivation_delay: Duration::ZERO,
            private: registration.private,
            refused_policy: None,
        };
        receiver.adopt(now, sa, registration);
        Ok(Some(receiver))
    }

    /// The policy of the last [`RekeyError::Content`] or [`RekeyError::Excluded`], if the message had one. It is authentic: what it wants protected must
    /// not leave unencrypted, although there is no key for it.
    pub fn take_refused_policy(&mut self) -> Option<GroupSecurityAssociation> {
        self.refused_policy.take()
    }

    /// How far the rekeys have come; `None` without any Rekey SA.
    pub fn position(&self) -> Option<Position> {
        self.sas.last().map(|sa| Position {
            spi: sa.spi,
            next_message_id: sa.next_message_id,
        })
    }

    /// Whether more arrived here than `registration` knows of: a message of its Rekey SA, or a successor of that.
    ///
    /// When [`Self::position`] has changed since the registration was asked for, a rekey has overtaken the answer, which a
    /// key server repeats as it was. Who took it over would use keys that are deleted, and drop those that follow: register
    /// again instead. When it has not changed, the key servers went back, as to a backup, and count from there: begin again
    /// by [`Self::from_registration`].
    pub fn is_ahead_of(&self, registration: &Registration) -> bool {
        let Some(policy) = registration.gsa.rekey() else {
            return false;
        };
        let first = policy.initial_message_id.unwrap_or(0);
        let newest = self.sas.last().map(|sa| sa.spi);
        self.sas.iter().any(|sa| {
            let counted = sa.next_message_id.is_none_or(|next| next <= first);
            sa.spi == policy.spi && (newest != Some(sa.spi) || !counted)
        })
    }

    /// Takes over a newer registration of the same group; ask [`Self::is_ahead_of`] first. A Rekey SA that is already known
    /// keeps the Message ID it has reached: a registration that raced with a rekey cannot turn it back (RFC 9838 §2.4.1.4).
    ///
    /// # Errors
    ///
    /// [`RekeyError::Setup`]; the receiver is unchanged.
    pub fn handle_registration(
        &mut self,
        now: Instant,
        registration: &mut Registration,
    ) -> Result<(), RekeyError> {
        let sa = content::registered_rekey_sa(now, registration)
            .and_then(|sa| sa.ok_or("the registration has no Rekey SA"))
            .map_err(RekeyError::Setup)?;
        self.adopt(now, sa, registration);
        Ok(())
    }

    /// Takes over the Rekey SA part of a GSA_INBAND_REKEY, which the IKE SA has authenticated: a new Rekey SA, whose
    /// messages the same AUTH_KEY verifies, and deletions. Answers the new Rekey SA.
    ///
    /// # Errors
    ///
    /// [`RekeyError::Setup`]; the receiver is unchanged.
    pub fn handle_inband(
        &mut self,
        now: Instant,
        rekey: &InbandRekey,
    ) -> Result<Option<RekeySpi>, RekeyError> {
        let new =
            content::inband_rekey_sa(now, self.sas.last(), rekey).map_err(RekeyError::Setup)?;
        if let Some(gsa) = &rekey.gsa {
            self.note_announcements(gsa);
        }
        let spi = new.as_ref().map(|sa| sa.spi);
        if let Some(new) = new {
            self.install(now, new);
        }
        self.retire(now, &rekey.deletes, &rekey.deleted_rekey_sas);
        Ok(spi)
    }

    fn adopt(&mut self, now: Instant, mut sa: RekeySa, registration: &mut Registration) {
        if let Some(index) = self.sas.iter().position(|known| known.spi == sa.spi) {
            let known = self.sas.remove(index);
            sa.continue_from(known);
        }
        self.private = registration.private;
        self.note_announcements(&registration.gsa);
        self.working_key_path = std::mem::take(&mut registration.working_key_path);
        let key = &registration.acknowledgement_key;
        self.acknowledgement = registration.registration_id.map(|id| (id, key.duplicate()));
        self.install(now, sa);
    }

    /// Puts a new Rekey SA in force; the others retire after the deactivation delay.
    fn install(&mut self, now: Instant, sa: RekeySa) {
        let retires = now + self.deactivation_delay;
        for old in &mut self.sas {
            old.retires = Some(old.retires.map_or(retires, |earlier| earlier.min(retires)));
        }
        if self.sas.len() >= MOST_REKEY_SAS {
            self.sas.remove(0);
        }
        self.announced.remove(&sa.spi);
        self.sas.push(sa);
    }

    fn note_announcements(&mut self, gsa: &GroupSecurityAssociation) {
        if let Some(policy) = gsa.rekey() {
            for spi in policy.next_spis.iter().take(MOST_ANNOUNCED) {
                if self.announced.len() < MOST_ANNOUNCED {
                    self.announced.insert(*spi);
                }
            }
        }
        let group_wide = gsa.group_wide.as_ref();
        let stated = group_wide.and_then(|policy| policy.deactivation_delay_seconds);
        self.deactivation_delay = match stated {
            Some(seconds) => Duration::from_secs(seconds.into()),
            // A delay that is not stated is none (RFC 9838 §4.4.3.1.1).
            None if self.private == PrivateUse::Foreign => Duration::ZERO,
            None => self.deactivation_delay,
        };
    }

    /// Deleted Rekey SAs take no new messages.
    fn retire(&mut self, now: Instant, deletes: &Deletes, named: &[RekeySpi]) {
        for sa in &mut self.sas {
            if deletes.excluded || named.contains(&sa.spi) {
                sa.retires = Some(now);
            }
        }
    }

    /// Whether an IKE message (without non-ESP marker) names one of our Rekey SAs; for routing among groups.
    pub fn owns(&self, message: &[u8]) -> bool {
        Header::parse(message).is_ok_and(|header| {
            let spi = header.rekey_spi();
            self.sas.iter().any(|sa| sa.spi == spi) || self.announced.contains(&spi)
        })
    }

    /// The question what the group's pseudotime is, without non-ESP marker; `nonce` is random, and `estimate_ms` what we take
    /// it for. `None` when the key servers would not know who asks.
    pub fn ask_pseudotime(&self, nonce: u64, estimate_ms: u64) -> Option<Vec<u8>> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        time::ask(
            self.sas.last()?.spi,
            *registration_id,
            nonce,
            estimate_ms,
            key,
        )
        .ok()
    }

    /// Builds a registration check, without non-ESP marker; `nonce` is random. Returns `None` without a Rekey SA, and for
    /// third-party key servers.
    pub fn check_registration(&self, nonce: u64) -> Option<Vec<u8>> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        let sa = self.in_force()?;
        time::check(sa.spi, sa.next_message_id?, *registration_id, nonce, key).ok()
    }

    /// Parses `message` (without non-ESP marker) as the response to the registration check with `nonce`.
    pub fn read_check_response(&self, nonce: u64, message: &[u8]) -> Option<time::CheckResponse> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        time::read_check_response(message, *registration_id, nonce, key)
    }

    /// The pseudotime in milliseconds, when `message` (without non-ESP marker) is the answer to the question with `nonce`.
    pub fn read_pseudotime(&self, nonce: u64, message: &[u8]) -> Option<u64> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        time::read_answer(message, *registration_id, nonce, key)
    }

    /// Forgets Rekey SAs whose lifetime or deactivation delay is over, and incomplete fragment sets.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.sas.retain(|sa| forgotten(sa) > now);
        for sa in &mut self.sas {
            sa.handle_timeout(now);
        }
    }

    /// When [`Self::handle_timeout`] is due, and why.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let sas = || self.sas.iter();
        let ends = sas().map(|sa| (forgotten(sa), "end of a Rekey SA"));
        let fragments = sas().filter_map(|sa| Some((sa.reassembly_deadline()?, "reassembly")));
        ends.chain(fragments).min()
    }

    /// When the newest Rekey SA in force ends; the member must have registered again by then. `None` when no Rekey
    /// SA takes new messages any more.
    pub fn expires(&self) -> Option<Instant> {
        self.in_force().map(|sa| sa.expires)
    }

    /// The newest Rekey SA in force.
    pub fn current(&self) -> Option<RekeySpi> {
        self.in_force().map(|sa| sa.spi)
    }

    fn in_force(&self) -> Option<&RekeySa> {
        self.sas.iter().rfind(|sa| sa.retires.is_none())
    }
}

/// When nothing of a Rekey SA is needed any more.
fn forgotten(sa: &RekeySa) -> Instant {
    match sa.retires {
        Some(retires) => sa.expires.min(retires + RECOGNITION),
        None => sa.expires,
    }
}
