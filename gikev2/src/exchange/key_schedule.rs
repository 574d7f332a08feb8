//! The IKE SA key schedule.
//!
//! Keys are derived in IKE_SA_INIT and updated after each additional key exchange
//! (RFC 9370 §2.2.2). Every IKE_INTERMEDIATE message is added to IntAuth, which AUTH covers
//! (RFC 9242 §3.3).

use std::time::Instant;

use crate::Secret;
use crate::crypto::aead::{AeadAlgorithm, AeadKey, IV_LENGTH};
use crate::crypto::prf::Prf;
use crate::exchange::encrypted::authenticated_octets;
use crate::keys::ike_sa::{DerivationError, IkeSaKeys, KeySeed};
use crate::wire::payload::Chain;
use crate::wire::private::{ACKNOWLEDGEMENT_KEY_LABEL, ACKNOWLEDGEMENT_KEY_LENGTH};
use crate::wire::{Header, IkeSpi, Message, WriteError};

pub(crate) use super::Role;
use super::proposal::Suite;
use super::protect::{self, Opened};
use super::reassembly::Reassembly;

/// The SPIs and nonces exchanged in IKE_SA_INIT. They are fixed for the lifetime of the IKE SA.
pub(crate) struct Opening {
    pub(crate) initiator_spi: IkeSpi,
    pub(crate) responder_spi: IkeSpi,
    /// Ni, without payload header.
    pub(crate) initiator_nonce: Vec<u8>,
    /// Nr, without payload header.
    pub(crate) responder_nonce: Vec<u8>,
}

impl Opening {
    fn seed(&self) -> KeySeed<'_> {
        KeySeed {
            initiator_spi: &self.initiator_spi.0,
            responder_spi: &self.responder_spi.0,
            initiator_nonce: &self.initiator_nonce,
            responder_nonce: &self.responder_nonce,
        }
    }
}

/// The current keys of an IKE SA.
pub(crate) struct KeySchedule {
    role: Role,
    suite: Suite,
    opening: Opening,
    prf: Prf,
    keys: IkeSaKeys,
    next_iv: u64,
    /// The running IntAuth value of each side's IKE_INTERMEDIATE messages, indexed by [`Role`].
    folds: [Option<Secret>; 2],
}

impl KeySchedule {
    /// Derives the initial keys from the IKE_SA_INIT shared secret.
    pub(crate) fn new(
        role: Role,
        suite: Suite,
        opening: Opening,
        shared: &Secret,
    ) -> Result<Self, DerivationError> {
        let prf = Prf::from_id(suite.prf).ok_or(DerivationError)?;
        let aead =
            AeadAlgorithm::from_id(suite.encryption, suite.key_bits).ok_or(DerivationError)?;
        let keys = IkeSaKeys::initial(prf, aead, &opening.seed(), shared)?;
        Ok(Self {
            role,
            suite,
            opening,
            prf,
            keys,
            next_iv: 1,
            folds: [None, None],
        })
    }

    /// Rederives all keys with the shared secret of an additional key exchange.
    pub(crate) fn mix(&mut self, shared: &Secret) -> Result<(), DerivationError> {
        self.keys = self.keys.mixed(&self.opening.seed(), shared)?;
        Ok(())
    }

    pub(crate) fn suite(&self) -> Suite {
        self.suite
    }

    pub(crate) fn opening(&self) -> &Opening {
        &self.opening
    }

    pub(crate) fn prf(&self) -> Prf {
        self.prf
    }

    /// Encrypts an outgoing message, fragmenting it if necessary.
    pub(crate) fn seal(
        &mut self,
        header: &Header,
        chain: &Chain,
        fragment_size: Option<usize>,
    ) -> Result<Vec<Vec<u8>>, WriteError> {
        let (key, iv) = self.sealing();
        protect::seal(header, key, iv, chain, fragment_size)
    }

    /// Re-encrypts an outgoing message in smaller fragments, for a path that drops large packets.
    ///
    /// Returns an empty list if the result would exceed the fragment limit or have no more
    /// fragments than `datagrams`. A receiver only accepts a refragmented message if Total
    /// Fragments has increased (RFC 7383 §2.6).
    pub(crate) fn seal_small(
        &mut self,
        header: &Header,
        chain: &Chain,
        datagrams: &[Vec<u8>],
    ) -> Vec<Vec<u8>> {
        let (key, iv) = self.sealing();
        protect::seal_small(header, key, iv, chain)
            .ok()
            .filter(|small| small.len() > datagrams.len())
            .unwrap_or_default()
    }

    /// Returns the outbound key and a generator of unused IVs for it.
    fn sealing(&mut self) -> (&AeadKey, impl FnMut(u16) -> [u8; IV_LENGTH]) {
        let key = match self.role {
            Role::Initiator => &self.keys.initiator_encryption,
            Role::Responder => &self.keys.responder_encryption,
        };
        let next_iv = &mut self.next_iv;
        let iv = |_| {
            let iv: [u8; IV_LENGTH] = next_iv.to_be_bytes();
            *next_iv += 1;
            iv
        };
        (key, iv)
    }

    /// Verifies and decrypts a message from the peer.
    pub(crate) fn open(
        &self,
        now: Instant,
        message: &Message<'_>,
        reassembly: &mut Reassembly,
    ) -> Opened {
        protect::open(now, message, self.peer_key(), reassembly)
    }

    /// Returns whether a datagram from the peer has a valid ICV.
    pub(crate) fn verifies(&self, message: &Message<'_>) -> bool {
        protect::verifies(message, self.peer_key())
    }

    fn peer_key(&self) -> &AeadKey {
        match self.role {
            Role::Initiator => &self.keys.responder_encryption,
            Role::Responder => &self.keys.initiator_encryption,
        }
    }

    /// Exports the current SK_d, SK_ei and SK_er for a packet dissector. The encryption keys
    /// include their salts. Only available in debug builds.
    #[cfg(debug_assertions)]
    pub(crate) fn dissection(&self) -> [Secret; 3] {
        self.keys.dissection()
    }

    /// Returns SK_pi or SK_pr, the key used to compute the sender's AUTH payload.
    pub(crate) fn proof_key(&self, prover: Role) -> &[u8] {
        match prover {
            Role::Initiator => self.keys.initiator_proof.as_bytes(),
            Role::Responder => self.keys.responder_proof.as_bytes(),
        }
    }

    /// Adds an IKE_INTERMEDIATE message from `sender` to IntAuth. Call this before
    /// [`Self::update_keys`], because IntAuth uses the keys from before the exchange.
    pub(crate) fn fold(
        &mut self,
        sender: Role,
        header: &Header,
        flags: u8,
        chain: &Chain,
    ) -> Result<(), WriteError> {
        let octets = authenticated_octets(header, flags, chain)?;
        let key = self.proof_key(sender);
        let previous = self.folds[sender as usize].as_ref();
        let previous = previous.map_or(&[][..], Secret::as_bytes);
        self.folds[sender as usize] = Some(self.prf.compute(key, &[previous, &octets]));
        Ok(())
    }

    /// Returns IntAuth (RFC 9242 §3.3), which is empty if there was no IKE_INTERMEDIATE exchange.
    /// `message_id` is the ID of the first GSA_AUTH or IKE_AUTH request.
    pub(crate) fn intermediate_authentication(&self, message_id: u32) -> Vec<u8> {
        let [Some(initiator), Some(responder)] = &self.folds else {
            return Vec::new();
        };
        let message_id = message_id.to_be_bytes();
        [initiator.as_bytes(), responder.as_bytes(), &message_id].concat()
    }

    /// Derives GSK_w, the default key wrap key (RFC 9838 §3.1.1).
    pub(crate) fn key_wrap_key(&self) -> Result<Secret, DerivationError> {
        self.keys.key_wrap_key()
    }

    /// Derives the key that authenticates this registration's rekey acknowledgements.
    pub(crate) fn acknowledgement_key(&self) -> Result<Secret, DerivationError> {
        self.keys
            .from_derivation_key(ACKNOWLEDGEMENT_KEY_LABEL, ACKNOWLEDGEMENT_KEY_LENGTH)
    }
}
