//! Certificate authentication with RSA signatures in main mode messages 5 and 6 (RFC 2409 §5.1).
//! Certificate chains and names are validated as in G-IKEv2.

use std::sync::Arc;

use gikev2::Entropy;
use gikev2::crypto::{CertificateError, PeerCertificate, TrustAnchors};
use gikev2::exchange::authentication::CertificateCredentials;
use gikev2::wire::{Identification, WriteError};

use super::keys::{Phase1Keys, Role, Transcript};
use crate::crypto::{SignatureError, SignatureFormat, SigningKey, VerifyingKey};
use crate::wire::{PayloadChain, PayloadType, Payloads, WireError};

/// Certificate encoding "X.509 Certificate - Signature" (RFC 2408 §3.9).
const CERT_ENCODING_X509_SIGNATURE: u8 = 4;

/// Maximum number of CERTREQ payloads per message, one per CA. Messages must stay short because
/// IKEv1 has no built-in fragmentation.
const MAX_CERT_REQUESTS: usize = 4;

/// The local certificate chain, its RSA key and the trust anchors.
#[derive(Clone)]
pub struct Credentials {
    identity: Identification,
    chain: Vec<Vec<u8>>,
    key: Arc<SigningKey>,
    trust_anchors: Arc<TrustAnchors>,
}

/// Cause of a failed certificate authentication. It is reported locally and never sent to the peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateAuthError {
    /// The ID or signature payload is missing or malformed.
    #[error("missing or malformed certificate authentication payload: {0}")]
    Malformed(#[from] WireError),
    /// The peer's certificate chain is invalid or does not match the peer's identity.
    #[error("peer certificate not accepted: {0}")]
    Certificate(#[from] CertificateError),
    /// The certificate is valid, but has no usable RSA key.
    #[error("the peer's certificate has no RSA key; GDOI requires an RSA certificate")]
    UnsupportedKey,
    /// The signature is invalid: the peer lacks the certificate's private key, or the messages were
    /// modified in transit.
    #[error("wrong signature")]
    InvalidSignature,
    /// The peer is authenticated, but is not a configured key server.
    #[error(
        "unexpected key server identity {0}: expected the server's IP address or a configured identity"
    )]
    UnexpectedIdentity(Identification),
}

impl Credentials {
    /// Creates GDOI credentials for `identity`. The certificate chain and trust anchors are copied
    /// from the given G-IKEv2 credentials.
    ///
    /// `key` is the leaf certificate's private key, in DER (PKCS #8 or PKCS #1).
    ///
    /// # Errors
    /// [`SignatureError`] if `key` is not an RSA key of at least 2048 bits.
    pub fn new(
        identity: Identification,
        certificate: &CertificateCredentials,
        key: &[u8],
    ) -> Result<Self, SignatureError> {
        Ok(Self {
            identity,
            chain: certificate.chain.clone(),
            key: Arc::new(SigningKey::from_der(key, SignatureFormat::default())?),
            trust_anchors: Arc::clone(&certificate.trust_anchors),
        })
    }

    /// Appends certificate requests (CERTREQ), without which many peers send no certificate. Each
    /// request names one trusted CA. If there are more than [`MAX_CERT_REQUESTS`] CAs, appends a
    /// single empty request, which means "any CA".
    pub(crate) fn push_cert_requests(&self, chain: &mut PayloadChain) -> Result<(), WriteError> {
        let mut names = self.trust_anchors.ca_subjects();
        if names.len() > MAX_CERT_REQUESTS {
            names = vec![Vec::new()];
        }
        push_x509_payloads(chain, PayloadType::CERTIFICATE_REQUEST, &names)
    }

    /// Builds the ID, certificate and signature payloads for main mode message 5 or 6. `role` is
    /// the local role (initiator or responder).
    pub(crate) fn build_auth_payloads(
        &self,
        keys: &Phase1Keys,
        role: Role,
        transcript: &Transcript,
        entropy: &mut dyn Entropy,
    ) -> Result<PayloadChain, WriteError> {
        let identity = self.identity.encode_body();
        let auth_hash = keys.compute_auth_hash(role, transcript, &identity);
        let signature = self.key.sign_auth_hash(auth_hash.as_bytes(), entropy);
        let signature = signature
            .map_err(|_| WriteError::invalid_value("signature", "a usable signing key"))?;
        let mut chain = PayloadChain::new();
        chain.push_bytes(PayloadType::IDENTIFICATION, &identity)?;
        push_x509_payloads(&mut chain, PayloadType::CERTIFICATE, &self.chain)?;
        chain.push_bytes(PayloadType::SIGNATURE, &signature)?;
        if role == Role::Initiator {
            self.push_cert_requests(&mut chain)?;
        }
        Ok(chain)
    }

    /// Verifies the certificate and signature in main mode message 5 or 6. Returns the peer's
    /// identity and certificate.
    ///
    /// `role` is the peer's role. The certificate must be valid at `unix_time` (seconds).
    pub(crate) fn verify_peer_auth(
        &self,
        keys: &Phase1Keys,
        role: Role,
        transcript: &Transcript,
        payloads: &Payloads<'_>,
        unix_time: u64,
    ) -> Result<(Identification, PeerCertificate), CertificateAuthError> {
        let id_payload = payloads.find_exactly_one(PayloadType::IDENTIFICATION)?;
        let identity = payloads.parse_id_payload()?;
        let signature = payloads.find_exactly_one(PayloadType::SIGNATURE)?;
        let chain: Vec<&[u8]> = payloads
            .bodies_of_type(PayloadType::CERTIFICATE)
            .filter_map(|body| body.strip_prefix(&[CERT_ENCODING_X509_SIGNATURE]))
            .collect();
        let certificate = self.trust_anchors.verify_chain(&chain, unix_time)?;
        certificate.verify_identity(&identity)?;
        let key = Some(certificate.public_key()).filter(|key| key.is_rsa());
        let key = key.and_then(|key| VerifyingKey::from_spki(key.spki()).ok());
        let auth_hash = keys.compute_auth_hash(role, transcript, id_payload.body());
        if !key
            .ok_or(CertificateAuthError::UnsupportedKey)?
            .verify_auth_hash(auth_hash.as_bytes(), signature.body())
        {
            return Err(CertificateAuthError::InvalidSignature);
        }
        Ok((identity, certificate))
    }
}

/// Appends a CERT or CERTREQ payload for each entry in `contents`. Each payload body starts with
/// the X.509 encoding byte.
fn push_x509_payloads(
    chain: &mut PayloadChain,
    payload_type: PayloadType,
    contents: &[Vec<u8>],
) -> Result<(), WriteError> {
    contents.iter().try_for_each(|content| {
        chain.push(payload_type, |writer| {
            writer.write_u8(CERT_ENCODING_X509_SIGNATURE);
            writer.write_bytes(content);
            Ok(())
        })
    })
}
