//! A message's payloads, grouped by type. Payloads may arrive in any order. Duplicates are rejected
//! unless the payload type is allowed to repeat.

use crate::wire::private::PrivateUseMode;
use crate::wire::{
    Authentication, Certificate, Delete, FieldLocation, GroupSecurityAssociation, HashAlgorithmId,
    Identification, KeyDownload, KeyExchange, Nonce, Notify, NotifyType, ParseError, Payload,
    PayloadChain, SecurityAssociation, VendorId,
};

/// Maximum number of CERT payloads in a message, enforced before any certificate is parsed.
const MAX_CERTIFICATES: usize = 8;

/// A message's payloads, grouped by type.
#[derive(Default)]
pub(crate) struct Payloads {
    pub(crate) security_association: Option<SecurityAssociation>,
    pub(crate) key_exchange: Option<KeyExchange>,
    pub(crate) nonce: Option<Nonce>,
    pub(crate) initiator: Option<Identification>,
    pub(crate) responder: Option<Identification>,
    /// The RESERVED field of the sender's ID payload, as received. It is needed to verify the AUTH
    /// payload, which covers it.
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
    pub(crate) has_traffic_selectors: bool,
    /// The cookie, if the first payload is N(COOKIE).
    pub(crate) cookie: Option<Vec<u8>>,
}

impl Payloads {
    /// Parses `chain` and groups its payloads by type. `private` determines whether getvpn's
    /// protocol extensions are decoded.
    pub(crate) fn parse(chain: &PayloadChain, private: PrivateUseMode) -> Result<Self, ParseError> {
        chain.parse_with_private_use_mode(private).and_then(Self::group_by_type)
    }

    /// Groups `payloads` by type.
    ///
    /// # Errors
    ///
    /// [`ParseError::Duplicate`] if a single-instance payload appears twice,
    /// [`ParseError::TooMany`] if there are too many certificates.
    pub(crate) fn group_by_type(payloads: Vec<Payload>) -> Result<Self, ParseError> {
        let mut grouped = Self::default();
        for (index, payload) in payloads.into_iter().enumerate() {
            match payload {
                Payload::SecurityAssociation(value) => {
                    set_once(&mut grouped.security_association, value, "SA payload")?;
                }
                Payload::KeyExchange(value) => {
                    set_once(&mut grouped.key_exchange, value, "KE payload")?
                }
                Payload::Nonce(value) => set_once(&mut grouped.nonce, value, "nonce payload")?,
                Payload::IdentificationInitiator(value) => {
                    set_once(&mut grouped.initiator, value, "IDi payload")?
                }
                Payload::IdentificationResponder(value) => {
                    set_once(&mut grouped.responder, value, "IDr payload")?
                }
                Payload::GroupIdentification(value) => {
                    set_once(&mut grouped.group, value, "IDg payload")?
                }
                Payload::Authentication(value) => {
                    set_once(&mut grouped.authentication, value, "AUTH payload")?
                }
                Payload::GroupSecurityAssociation(value) => {
                    set_once(&mut grouped.policy, value, "GSA payload")?
                }
                Payload::KeyDownload(value) => {
                    set_once(&mut grouped.key_download, value, "KD payload")?
                }
                Payload::Certificate(value) => {
                    if grouped.certificates.len() == MAX_CERTIFICATES {
                        return Err(FieldLocation::new("certificates", 0)
                            .too_many_items_error(MAX_CERTIFICATES));
                    }
                    grouped.certificates.push(value);
                }
                Payload::CertificateRequest(_) => {}
                Payload::Notify(value) => {
                    if index == 0 && value.notify_type == NotifyType::COOKIE {
                        grouped.cookie = Some(value.data.clone());
                    }
                    grouped.notifies.push(value);
                }
                Payload::Delete(value) => grouped.deletes.push(value),
                Payload::VendorId(value) => grouped.vendor_ids.push(value),
                Payload::TrafficSelectorsInitiator(_) | Payload::TrafficSelectorsResponder(_) => {
                    grouped.has_traffic_selectors = true;
                }
            }
        }
        Ok(grouped)
    }

    /// Returns the first notification of the given type.
    pub(crate) fn find_notify(&self, notify_type: NotifyType) -> Option<&Notify> {
        self.notifies.iter().find(|notify| notify.notify_type == notify_type)
    }

    /// Returns whether a notification of the given type is present.
    pub(crate) fn has_notify(&self, notify_type: NotifyType) -> bool {
        self.find_notify(notify_type).is_some()
    }

    /// Returns the first error notification.
    pub(crate) fn find_error_notify(&self) -> Option<&Notify> {
        self.notifies.iter().find(|notify| notify.notify_type.is_error())
    }

    /// Returns the signature hash algorithms that the peer supports (RFC 7427 §4).
    pub(crate) fn signature_hashes(&self) -> Vec<HashAlgorithmId> {
        let notify = self.find_notify(NotifyType::SIGNATURE_HASH_ALGORITHMS);
        notify.and_then(Notify::parse_signature_hash_algorithms).unwrap_or_default()
    }

    /// Returns whether the peer sent the getvpn Vendor ID, which signals support for getvpn's
    /// protocol extensions.
    pub(crate) fn has_getvpn_vendor_id(&self) -> bool {
        self.vendor_ids.iter().any(VendorId::is_getvpn)
    }
}

fn set_once<T>(slot: &mut Option<T>, value: T, field: &'static str) -> Result<(), ParseError> {
    FieldLocation::new(field, 0).set_once(slot, value)
}
