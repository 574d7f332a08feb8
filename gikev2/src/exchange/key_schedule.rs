//! The IKE SA key schedule.
//!
//! Keys are derived in IKE_SA_INIT and updated after each additional key exchange
//! (RFC 9370 §2.2.2).
//!
//! The schedule also maintains IntAuth, a running MAC of all IKE_INTERMEDIATE messages. The AUTH
//! payload covers IntAuth (RFC 9242 §3.3).

use std::time::Instant;

use crate::Secret;
use crate::crypto::aead::{AeadAlgorithm, AeadKey, IV_LENGTH};
use crate::crypto::prf::Prf;
use crate::exchange::encrypted::encode_authenticated_bytes;
use crate::keys::ike_sa::{DerivationError, IkeSaKeys, KeyDerivationSeed};
use crate::wire::payload::PayloadChain;
use crate::wire::private::{ACKNOWLEDGEMENT_KEY_LABEL, ACKNOWLEDGEMENT_KEY_LENGTH};
use crate::wire::{Header, IkeSpi, Message, WriteError};

pub(crate) use super::Role;
use super::proposal::IkeSaAlgorithms;
use super::protect::{self, DecryptOutcome};
use super::reassembly::ReassemblyBuffer;

/// The SPIs and nonces exchanged in IKE_SA_INIT. They are fixed for the lifetime of the IKE SA.
pub(crate) struct SaInitParams {
    pub(crate) initiator_spi: IkeSpi,
    pub(crate) responder_spi: IkeSpi,
    /// The initiator's nonce (Ni), without the payload header.
    pub(crate) initiator_nonce: Vec<u8>,
    /// The responder's nonce (Nr), without the payload header.
    pub(crate) responder_nonce: Vec<u8>,
}

impl SaInitParams {
    fn key_derivation_seed(&self) -> KeyDerivationSeed<'_> {
        KeyDerivationSeed {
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
    suite: IkeSaAlgorithms,
    init_params: SaInitParams,
    prf: Prf,
    keys: IkeSaKeys,
    next_iv: u64,
    /// The running MACs (IntAuth) of the IKE_INTERMEDIATE messages, indexed by the sender's
    /// [`Role`].
    int_auth: [Option<Secret>; 2],
}

impl KeySchedule {
    /// Derives the initial keys from the IKE_SA_INIT shared secret.
    pub(crate) fn new(
        role: Role,
        suite: IkeSaAlgorithms,
        init_params: SaInitParams,
        shared: &Secret,
    ) -> Result<Self, DerivationError> {
        let prf = Prf::from_id(suite.prf).ok_or(DerivationError)?;
        let aead =
            AeadAlgorithm::from_id(suite.encryption, suite.key_bits).ok_or(DerivationError)?;
        let keys =
            IkeSaKeys::derive_initial_keys(prf, aead, &init_params.key_derivation_seed(), shared)?;
        Ok(Self { role, suite, init_params, prf, keys, next_iv: 1, int_auth: [None, None] })
    }

    /// Rederives all keys with the shared secret of an additional key exchange.
    pub(crate) fn update_keys(&mut self, shared: &Secret) -> Result<(), DerivationError> {
        self.keys =
            self.keys.derive_updated_keys(&self.init_params.key_derivation_seed(), shared)?;
        Ok(())
    }

    pub(crate) fn suite(&self) -> IkeSaAlgorithms {
        self.suite
    }

    pub(crate) fn init_params(&self) -> &SaInitParams {
        &self.init_params
    }

    pub(crate) fn prf(&self) -> Prf {
        self.prf
    }

    /// Encrypts an outgoing message, fragmenting it if necessary.
    pub(crate) fn seal(
        &mut self,
        header: &Header,
        chain: &PayloadChain,
        fragment_size: Option<usize>,
    ) -> Result<Vec<Vec<u8>>, WriteError> {
        let (key, iv) = self.outbound_key_and_iv_generator();
        protect::seal(header, key, iv, chain, fragment_size)
    }

    /// Encrypts a second copy of a message in smaller fragments, in case the original `datagrams`
    /// exceed the path MTU.
    ///
    /// Returns an empty list if the copy would be unusable:
    ///
    /// * It would exceed the limit on the number of fragments.
    /// * It would have no more fragments than the original, so the peer would ignore it
    ///   (RFC 7383 §2.6).
    pub(crate) fn seal_small_fragments(
        &mut self,
        header: &Header,
        chain: &PayloadChain,
        datagrams: &[Vec<u8>],
    ) -> Vec<Vec<u8>> {
        let (key, iv) = self.outbound_key_and_iv_generator();
        protect::seal_small_fragments(header, key, iv, chain)
            .ok()
            .filter(|small| small.len() > datagrams.len())
            .unwrap_or_default()
    }

    /// Returns the outbound encryption key and a closure that generates unique IVs.
    fn outbound_key_and_iv_generator(&mut self) -> (&AeadKey, impl FnMut(u16) -> [u8; IV_LENGTH]) {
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
        reassembly: &mut ReassemblyBuffer,
    ) -> DecryptOutcome {
        protect::open(now, message, self.inbound_encryption_key(), reassembly)
    }

    /// Returns whether a datagram from the peer has a valid ICV.
    pub(crate) fn has_valid_icv(&self, message: &Message<'_>) -> bool {
        protect::has_valid_icv(message, self.inbound_encryption_key())
    }

    fn inbound_encryption_key(&self) -> &AeadKey {
        match self.role {
            Role::Initiator => &self.keys.responder_encryption,
            Role::Responder => &self.keys.initiator_encryption,
        }
    }

    /// Exports SK_d, SK_ei and SK_er so that a packet analyzer can decrypt the IKE SA's traffic.
    /// SK_ei and SK_er include their salts. Only available in debug builds.
    #[cfg(debug_assertions)]
    pub(crate) fn export_keys(&self) -> [Secret; 3] {
        self.keys.export_keys()
    }

    /// Returns SK_pi or SK_pr, the key used to compute the sender's AUTH payload.
    pub(crate) fn auth_payload_key(&self, sender: Role) -> &[u8] {
        match sender {
            Role::Initiator => self.keys.initiator_auth.as_bytes(),
            Role::Responder => self.keys.responder_auth.as_bytes(),
        }
    }

    /// Adds an IKE_INTERMEDIATE message to the running MAC (IntAuth) of `sender`'s messages.
    ///
    /// Call this before [`Self::update_keys`], because the MAC must use the old keys.
    pub(crate) fn update_intermediate_mac(
        &mut self,
        sender: Role,
        header: &Header,
        flags: u8,
        chain: &PayloadChain,
    ) -> Result<(), WriteError> {
        let bytes = encode_authenticated_bytes(header, flags, chain)?;
        let key = self.auth_payload_key(sender);
        let previous = self.int_auth[sender as usize].as_ref();
        let previous = previous.map_or(&[][..], Secret::as_bytes);
        self.int_auth[sender as usize] = Some(self.prf.compute(key, &[previous, &bytes]));
        Ok(())
    }

    /// Returns IntAuth, which authenticates the IKE_INTERMEDIATE exchanges (RFC 9242 §3.3). The
    /// result is empty if IKE_INTERMEDIATE was not used.
    ///
    /// `message_id` is the Message ID of the first GSA_AUTH or IKE_AUTH request.
    pub(crate) fn intermediate_auth_data(&self, message_id: u32) -> Vec<u8> {
        let [Some(initiator), Some(responder)] = &self.int_auth else {
            return Vec::new();
        };
        let message_id = message_id.to_be_bytes();
        [initiator.as_bytes(), responder.as_bytes(), &message_id].concat()
    }

    /// Derives GSK_w, the default key wrap key (RFC 9838 §3.1.1).
    pub(crate) fn derive_key_wrap_key(&self) -> Result<Secret, DerivationError> {
        self.keys.derive_key_wrap_key()
    }

    /// Derives the key that authenticates the member's rekey acknowledgements. Each registration
    /// has its own key.
    pub(crate) fn derive_acknowledgement_key(&self) -> Result<Secret, DerivationError> {
        self.keys.derive_from_sk_d(ACKNOWLEDGEMENT_KEY_LABEL, ACKNOWLEDGEMENT_KEY_LENGTH)
    }
}
