//! Groups a message's payloads by type. Payloads may arrive in any order, but duplicates of
//! single-instance payloads are rejected.

use crate::wire::private::PrivateUse;
use crate::wire::{
    Authentication, Certificate, Chain, Delete, Field, GroupSecurityAssociation, HashAlgorithmId,
    Identification, KeyDownload, KeyExchange, Nonce, Notify, NotifyType, ParseError, Payload,
    SecurityAssociation, VendorId,
};

/// Maximum number of CERT payloads in a message, enforced before any certificate is parsed.
const MOST_CERTIFICATES: usize = 8;

/// A message's payloads, grouped by type.
#[derive(Default)]
pub(crate) struct Payloads {
    pub(crate) security_association: Option<SecurityAssociation>,
    pub(crate) key_exchange: Option<KeyExchange>,
    pub(crate) nonce: Option<Nonce>,
    pub(crate) initiator: Option<Identification>,
    pub(crate) responder: Option<Identification>,
    /// The reserved bytes of the sender's ID payload.
    pub(crate) reserved: [u8; 3],
    pub(crate) group: Option<Identification>,
    pub(crate) authentication: Option<Authentication>,
    pub(crate) policy: Option<GroupSecurityAssociation>,
    pub(crate) key_download: Option<KeyDownload>,
    pub(crate) certificates: Vec<Certificate>,
    pub(crate) notifies: Vec<Notify>,
    pub(crate) deletes: Vec<Delete>,
    pub(crate) vendor_ids: Vec<VendorId>,
    /// Whether TSi or TSr is present, which means that the peer requests a Child SA.
    pub(crate) traffic_selectors: bool,
    /// The cookie, if the first payload is N(COOKIE).
    pub(crate) cookie: Option<Vec<u8>>,
}

impl Payloads {
    /// Parses `chain` and groups its payloads by type. `private` selects how private-use numbers
    /// are interpreted.
    pub(crate) fn read(chain: &Chain, private: PrivateUse) -> Result<Self, ParseError> {
        chain.parse_from(private).and_then(Self::sort)
    }

    /// Groups `payloads` by type.
    ///
    /// # Errors
    ///
    /// [`ParseError::Duplicate`] if a single-instance payload appears twice,
    /// [`ParseError::TooMany`] if there are too many certificates.
    pub(crate) fn sort(payloads: Vec<Payload>) -> Result<Self, ParseError> {
        let mut sorted = Self::default();
        for (index, payload) in payloads.into_iter().enumerate() {
            match payload {
                Payload::SecurityAssociation(value) => {
                    once(&mut sorted.security_association, value, "SA payload")?;
                }
                Payload::KeyExchange(value) => once(&mut sorted.key_exchange, value, "KE payload")?,
                Payload::Nonce(value) => once(&mut sorted.nonce, value, "nonce payload")?,
                Payload::IdentificationInitiator(value) => {
                    once(&mut sorted.initiator, value, "IDi payload")?
                }
                Payload::IdentificationResponder(value) => {
                    once(&mut sorted.responder, value, "IDr payload")?
                }
                Payload::GroupIdentification(value) => {
                    once(&mut sorted.group, value, "IDg payload")?
                }
                Payload::Authentication(value) => {
                    once(&mut sorted.authentication, value, "AUTH payload")?
                }
                Payload::GroupSecurityAssociation(value) => {
                    once(&mut sorted.policy, value, "GSA payload")?
                }
                Payload::KeyDownload(value) => once(&mut sorted.key_download, value, "KD payload")?,
                Payload::Certificate(value) => {
                    if sorted.certificates.len() == MOST_CERTIFICATES {
                        return Err(Field::at("certificates", 0).too_many(MOST_CERTIFICATES));
                    }
                    sorted.certificates.push(value);
                }
                Payload::CertificateRequest(_) => {}
                Payload::Notify(value) => {
                    if index == 0 && value.notify_type == NotifyType::COOKIE {
                        sorted.cookie = Some(value.data.clone());
                    }
                    sorted.notifies.push(value);
                }
                Payload::Delete(value) => sorted.deletes.push(value),
                Payload::VendorId(value) => sorted.vendor_ids.push(value),
                Payload::TrafficSelectorsInitiator(_) | Payload::TrafficSelectorsResponder(_) => {
                    sorted.traffic_selectors = true;
                }
            }
        }
        Ok(sorted)
    }

    /// Returns the first notification of the given type.
    pub(crate) fn notify(&self, notify_type: NotifyType) -> Option<&Notify> {
        self.notifies
            .iter()
            .find(|notify| notify.notify_type == notify_type)
    }

    /// Returns whether a notification of the given type is present.
    pub(crate) fn has_notify(&self, notify_type: NotifyType) -> bool {
        self.notify(notify_type).is_some()
    }

    /// Returns the first error notification.
    pub(crate) fn error(&self) -> Option<&Notify> {
        self.notifies
            .iter()
            .find(|notify| notify.notify_type.is_error())
    }

    /// Returns the signature hash algorithms that the peer supports (RFC 7427 §4).
    pub(crate) fn hashes(&self) -> Vec<HashAlgorithmId> {
        let notify = self.notify(NotifyType::SIGNATURE_HASH_ALGORITHMS);
        notify.and_then(Notify::hash_algorithms).unwrap_or_default()
    }

    /// Returns whether the peer sent the getvpn Vendor ID, which announces the private extensions.
    pub(crate) fn is_ours(&self) -> bool {
        self.vendor_ids.iter().any(VendorId::is_ours)
    }
}

fn once<T>(slot: &mut Option<T>, value: T, field: &'static str) -> Result<(), ParseError> {
    Field::at(field, 0).set_once(slot, value)
}
