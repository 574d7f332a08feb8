//! Proofs by certificate in messages 5 and 6: RSA signatures (RFC 2409 §5.1). Chains and names are judged as for G-IKEv2.

use std::sync::Arc;

use gikev2::Entropy;
use gikev2::crypto::{CertificateError, PeerCertificate, TrustAnchors};
use gikev2::exchange::authentication::CertificateCredentials;
use gikev2::wire::{Identification, WriteError};

use super::keys::{Exchanged, Keys, Role};
use crate::crypto::{SignatureError, SignatureForm, SigningKey, VerifyingKey};
use crate::wire::{Chain, PayloadType, Payloads, WireError};

/// Encoding of an X.509 certificate for signatures (RFC 2408 §3.9).
const X509_SIGNATURE: u8 = 4;

/// Most authorities that are named in requests. IKEv1 has no fragments of its own, so messages stay short.
const MOST_REQUESTS: usize = 4;

/// Our certificate with its RSA key, and whom we trust.
#[derive(Clone)]
pub struct Credentials {
    identity: Identification,
    chain: Vec<Vec<u8>>,
    key: Arc<SigningKey>,
    trust_anchors: Arc<TrustAnchors>,
}

/// Why a proof by certificate was refused. For our own records: the peer hears nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// Identity or signature is missing, or cannot be read.
    #[error("no proof by certificate: {0}")]
    Malformed(#[from] WireError),
    /// The certificate, its chain or its name is not acceptable.
    #[error("certificate not accepted: {0}")]
    Certificate(#[from] CertificateError),
    /// The certificate is good, but not for this protocol.
    #[error("the certificate has no RSA key, which GDOI needs")]
    Key,
    /// The peer does not have the key of the certificate, or the messages were changed on their way.
    #[error("wrong signature")]
    Signature,
    /// The identity is proven, but it is not that of a key server that the member may listen to.
    #[error("{0} is neither the address of the key server nor one of its configured identities")]
    Identity(Identification),
}

impl Credentials {
    /// Proves `identity` with the chain and the authorities that serve for G-IKEv2. `key` is the private key of the first
    /// certificate in PKCS #8 or PKCS #1, DER.
    ///
    /// # Errors
    /// [`SignatureError`] when it is no RSA key of at least 2048 bits.
    pub fn new(
        identity: Identification,
        certificate: &CertificateCredentials,
        key: &[u8],
    ) -> Result<Self, SignatureError> {
        Ok(Self {
            identity,
            chain: certificate.chain.clone(),
            key: Arc::new(SigningKey::from_der(key, SignatureForm::default())?),
            trust_anchors: Arc::clone(&certificate.trust_anchors),
        })
    }

    /// Asks for the peer's certificate: many send none otherwise. A request without a name is for any authority.
    pub(crate) fn push_requests(&self, chain: &mut Chain) -> Result<(), WriteError> {
        let mut names = self.trust_anchors.subjects();
        if names.len() > MOST_REQUESTS {
            names = vec![Vec::new()];
        }
        push_encoded(chain, PayloadType::CERTIFICATE_REQUEST, &names)
    }

    /// The payloads of message 5 or 6, by which we prove ourselves as `role`.
    pub(crate) fn prove(
        &self,
        keys: &Keys,
        role: Role,
        exchanged: &Exchanged,
        entropy: &mut dyn Entropy,
    ) -> Result<Chain, WriteError> {
        let identity = self.identity.body();
        let proof = keys.proof(role, exchanged, &identity);
        let signature = self.key.sign_proof(proof.as_bytes(), entropy);
        let signature =
            signature.map_err(|_| WriteError::invalid("signature", "a key that signs"))?;
        let mut chain = Chain::new();
        chain.push_octets(PayloadType::IDENTIFICATION, &identity)?;
        push_encoded(&mut chain, PayloadType::CERTIFICATE, &self.chain)?;
        chain.push_octets(PayloadType::SIGNATURE, &signature)?;
        if role == Role::Initiator {
            self.push_requests(&mut chain)?;
        }
        Ok(chain)
    }

    /// Who the peer in `role` is by the payloads of its message 5 or 6, at `unix_time` (seconds).
    pub(crate) fn verify(
        &self,
        keys: &Keys,
        role: Role,
        exchanged: &Exchanged,
        payloads: &Payloads<'_>,
        unix_time: u64,
    ) -> Result<(Identification, PeerCertificate), ProofError> {
        let claimed = payloads.one(PayloadType::IDENTIFICATION)?;
        let identity = payloads.identification()?;
        let signature = payloads.one(PayloadType::SIGNATURE)?;
        let chain: Vec<&[u8]> = payloads
            .bodies(PayloadType::CERTIFICATE)
            .filter_map(|body| body.strip_prefix(&[X509_SIGNATURE]))
            .collect();
        let certificate = self.trust_anchors.verify(&chain, unix_time)?;
        certificate.covers(&identity)?;
        let key = Some(certificate.public_key()).filter(|key| key.is_rsa());
        let key = key.and_then(|key| VerifyingKey::from_spki(key.spki()).ok());
        let proof = keys.proof(role, exchanged, claimed.body());
        if !key
            .ok_or(ProofError::Key)?
            .verifies_proof(proof.as_bytes(), signature.body())
        {
            return Err(ProofError::Signature);
        }
        Ok((identity, certificate))
    }
}

/// Appends a payload for each of `contents`, which has the encoding in front.
fn push_encoded(
    chain: &mut Chain,
    payload_type: PayloadType,
    contents: &[Vec<u8>],
) -> Result<(), WriteError> {
    contents.iter().try_for_each(|content| {
        chain.push(payload_type, |writer| {
            writer.u8(X509_SIGNATURE);
            writer.bytes(content);
            Ok(())
        })
    })
}
