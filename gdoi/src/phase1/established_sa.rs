//! An established IKEv1 phase 1 SA, on either the initiator or the responder.
//!
//! The SA provides the message IDs and IVs of later exchanges. It also handles Informational
//! exchanges (RFC 2409 §5.7). In IKEv1, each of these is a single unacknowledged message. A dead
//! peer detection request and its response are therefore two exchanges (RFC 3706).

use std::collections::BTreeSet;

use gikev2::Entropy;
use gikev2::wire::{Identification, WriteError};

use super::protection::{DecryptedMessage, MessageProtection};
use crate::crypto::Iv;
use crate::wire::{
    DOI_GDOI, Delete, ExchangeType, Header, Notification, NotifyType, PROTOCOL_ISAKMP,
    PayloadChain, PayloadType,
};

/// Maximum number of exchanges on one phase 1 SA. Beyond this limit, the peer must establish a new
/// SA, which is cheap.
const MAX_EXCHANGES: usize = 256;

/// An established phase 1 (ISAKMP) SA.
pub(crate) struct Phase1Sa {
    pub(crate) protection: MessageProtection,
    /// Last ciphertext block of main mode. Every later exchange derives its IV from this block.
    last_block: Iv,
    /// Authenticated identity of the peer.
    pub(crate) peer: Identification,
    /// Message IDs that have been used on this SA. The set detects replays. It also prevents IV
    /// reuse, because each exchange derives its IV from its message ID.
    message_ids: BTreeSet<u32>,
}

/// Content of an authenticated Informational message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InformationalMessage {
    /// The peer deleted the phase 1 SA.
    Deleted,
    /// The peer sent a DPD R-U-THERE request. Contains the response to send.
    DpdRequest(Vec<u8>),
    /// The peer sent a notification of this type.
    Notify(NotifyType),
}

impl Phase1Sa {
    pub(crate) fn new(protection: MessageProtection, last_block: Iv, peer: Identification) -> Self {
        // Mark message ID 0 as used, because main mode already used it.
        let message_ids = BTreeSet::from([0]);
        Self { protection, last_block, peer, message_ids }
    }

    /// Allocates the message ID and IV for a locally initiated exchange.
    pub(crate) fn begin_exchange(&mut self, entropy: &mut dyn Entropy) -> (u32, Iv) {
        let mut bytes = [0; 4];
        entropy.fill(&mut bytes);
        let mut message_id = u32::from_be_bytes(bytes);
        while !self.message_ids.insert(message_id) {
            message_id = message_id.wrapping_add(1);
        }
        (message_id, self.protection.derive_exchange_iv(self.last_block, message_id))
    }

    /// Returns whether the SA has exceeded its limit on the number of exchanges.
    pub(crate) fn is_exchange_limit_exceeded(&self) -> bool {
        self.message_ids.len() > MAX_EXCHANGES
    }

    /// Decrypts and verifies the first message of a peer-initiated exchange. Returns `None` for a
    /// reused message ID or a wrong hash, or if the SA has exceeded its exchange limit.
    pub(crate) fn decrypt_and_verify_first_message(
        &mut self,
        header: &Header,
        datagram: &[u8],
    ) -> Option<DecryptedMessage> {
        let message_id = header.message_id;
        if self.message_ids.contains(&message_id) || self.is_exchange_limit_exceeded() {
            return None;
        }
        let iv = self.protection.derive_exchange_iv(self.last_block, message_id);
        let decrypted = self.protection.decrypt_message(header, iv, datagram)?;
        self.protection.verify_hash(message_id, &[], &decrypted)?;
        self.message_ids.insert(message_id);
        Some(decrypted)
    }

    /// Processes an Informational message. Returns `None` if it fails authentication or has no
    /// relevant payload.
    pub(crate) fn handle_informational(
        &mut self,
        header: &Header,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Option<InformationalMessage> {
        let decrypted = self.decrypt_and_verify_first_message(header, datagram)?;
        let payloads = decrypted.parse_payloads().ok()?;
        for payload in payloads.iter() {
            if payload.payload_type == PayloadType::DELETE
                && let Ok(Delete::Associations(cookies)) = Delete::parse(payload)
                && cookies.contains(&self.protection.cookies)
            {
                return Some(InformationalMessage::Deleted);
            }
            if payload.payload_type == PayloadType::NOTIFICATION {
                let request = Notification::parse(payload).ok()?;
                if request.notify_type != NotifyType::ARE_YOU_THERE {
                    return Some(InformationalMessage::Notify(request.notify_type));
                }
                let response = Notification { notify_type: NotifyType::I_AM_HERE, ..request };
                return self
                    .encrypt_notification(&response, entropy)
                    .ok()
                    .map(InformationalMessage::DpdRequest);
            }
        }
        None
    }

    fn encrypt_informational(
        &mut self,
        content: &PayloadChain,
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let (message_id, iv) = self.begin_exchange(entropy);
        let exchange = ExchangeType::INFORMATIONAL;
        let sealed = self.protection.hash_and_encrypt(exchange, message_id, iv, &[], content);
        sealed.map(|(datagram, _)| datagram)
    }

    /// Builds an Informational message that deletes this SA.
    pub(crate) fn build_delete(
        &mut self,
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let delete = Delete::Associations(vec![self.protection.cookies]);
        let mut chain = PayloadChain::new();
        chain.push(PayloadType::DELETE, |writer| delete.write(writer))?;
        self.encrypt_informational(&chain, entropy)
    }

    fn encrypt_notification(
        &mut self,
        notification: &Notification,
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let mut chain = PayloadChain::new();
        chain.push(PayloadType::NOTIFICATION, |writer| notification.write(writer))?;
        self.encrypt_informational(&chain, entropy)
    }

    /// Builds an Informational message with a notification about this SA.
    pub(crate) fn build_notify(
        &mut self,
        notify_type: NotifyType,
        data: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let notification = Notification {
            doi: DOI_GDOI,
            protocol: PROTOCOL_ISAKMP,
            spi: self.protection.cookies.spi().0.to_vec(),
            notify_type,
            data: data.to_vec(),
        };
        self.encrypt_notification(&notification, entropy)
    }
}

#[cfg(test)]
mod tests {
    use gikev2::Secret;
    use gikev2::wire::RekeySpi;

    // With constant entropy, every exchange would get the same message ID unless that is prevented.
    use test_support::constant_entropy;

    use super::*;
    use crate::crypto::{CbcKey, HashAlgorithm};

    fn test_sa() -> Phase1Sa {
        let protection = MessageProtection {
            cookies: RekeySpi([5; 16]).into(),
            hash: HashAlgorithm::Sha256,
            authentication: Secret::new(vec![6; 32]),
            cipher: CbcKey::new(&[7; 32]).expect("the right length"),
        };
        Phase1Sa::new(protection, [8; 16], Identification::from_group_id(1))
    }

    fn receive(sa: &mut Phase1Sa, datagram: &[u8]) -> Option<InformationalMessage> {
        let header = Header::parse(datagram).expect("a header");
        sa.handle_informational(&header, datagram, &mut constant_entropy(1))
    }

    #[test]
    fn dpd_ignores_forged_and_replayed_requests() {
        let mut local = test_sa();
        let mut remote = test_sa();
        let request =
            local.build_notify(NotifyType::ARE_YOU_THERE, &[0, 0, 0, 7], &mut constant_entropy(1));
        let request = request.expect("fits");
        for offset in [20, 28, request.len() - 1] {
            let mut forged = request.clone();
            forged[offset] ^= 1;
            assert_eq!(receive(&mut remote, &forged), None, "byte {offset}");
        }
        let Some(InformationalMessage::DpdRequest(response)) = receive(&mut remote, &request)
        else {
            panic!("not answered")
        };
        let ack = InformationalMessage::Notify(NotifyType::I_AM_HERE);
        assert_eq!(receive(&mut local, &response), Some(ack));
        assert_eq!(receive(&mut remote, &request), None, "a replayed request must be ignored");
    }

    #[test]
    fn message_ids_are_unique_across_both_peers() {
        let mut local = test_sa();
        let mut remote = test_sa();
        for _ in 0..3 {
            let request =
                local.build_notify(NotifyType::ARE_YOU_THERE, &[], &mut constant_entropy(1));
            let Some(InformationalMessage::DpdRequest(response)) =
                receive(&mut remote, &request.expect("fits"))
            else {
                panic!("not answered")
            };
            assert!(receive(&mut local, &response).is_some());
        }
        // Main mode, three requests and three responses each used one message ID.
        assert_eq!(remote.message_ids.len(), 7);
        while !remote.is_exchange_limit_exceeded() {
            remote.begin_exchange(&mut constant_entropy(1));
        }
        let late = local.build_delete(&mut constant_entropy(1)).expect("fits");
        assert_eq!(receive(&mut remote, &late), None);
    }
}
