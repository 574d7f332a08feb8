//! Proof of identity in GSA_AUTH and IKE_AUTH: pre-shared keys and certificates (RFC 7296 §2.15, RFC 7427).
//!
//! What is proven is always the whole opening of the IKE SA: the prover's IKE_SA_INIT message, the other's nonce, the
//! prover's identity and every IKE_INTERMEDIATE message. NULL authentication, SHA-1 and PKCS#1 signatures do not
//! exist here.

use std::sync::Arc;

use zeroize::Zeroizing;

use crate::Secret;
use crate::crypto::certificate::{
    self, CertificateError, OwnCertificateError, PeerCertificate, TrustAnchors,
};
use crate::crypto::signature::Signer;
use crate::wire::{
    Authentication, AuthenticationMethod, Certificate, CertificateEncoding, CertificateRequest,
    HashAlgorithmId, Identification, Payload,
};

use super::key_schedule::{KeySchedule, Role};
use super::payloads::Payloads;

/// What a pre-shared key is padded with (RFC 7296 §2.15).
const KEY_PAD: &[u8] = b"Key Pad for IKEv2";

/// Hashes of signatures we can verify (RFC 7427 §4); Identity stands for Ed25519 (RFC 8420).
pub(crate) const VERIFIABLE_HASHES: [HashAlgorithmId; 4] = [
    HashAlgorithmId::SHA2_256,
    HashAlgorithmId::SHA2_384,
    HashAlgorithmId::SHA2_512,
    HashAlgorithmId::IDENTITY,
];

/// Looks up a member's pre-shared key.
///
/// The look-up should take the same time for known and unknown identities as far as it can; what follows it does.
pub trait PreSharedKeys: Send + Sync {
    /// The key shared with `identity`, if there is one.
    fn key(&self, identity: &Identification) -> Option<&Secret>;
}

/// Our certificate with its key, and whom we trust.
#[derive(Clone)]
pub struct CertificateCredentials {
    /// DER certificates: ours first, then intermediates. The trust anchor itself is not sent.
    pub chain: Vec<Vec<u8>>,
    /// Signs with the key of the first certificate.
    pub signer: Arc<dyn Signer>,
    /// Authorities whose certificates we accept from the peer.
    pub trust_anchors: Arc<TrustAnchors>,
}

impl CertificateCredentials {
    /// Whether they can prove `identity` to anybody.
    ///
    /// # Errors
    /// [`OwnCertificateError`], for what only other files or another identity mend.
    pub fn can_prove(&self, identity: &Identification) -> Result<(), OwnCertificateError> {
        certificate::can_prove(&self.chain, self.signer.public_key_spki(), identity)
    }

    /// The subject of our certificate as an identity.
    ///
    /// # Errors
    /// [`CertificateError`] when it cannot be read.
    pub fn distinguished_name(&self) -> Result<Identification, CertificateError> {
        let own = self.chain.first().ok_or(CertificateError::Missing)?;
        certificate::subject_der(own).map(|name| Identification::distinguished_name(&name))
    }

    /// What a peer that trusts the same authorities finds at `unix_time` (seconds).
    ///
    /// # Errors
    /// [`CertificateError`], by which it would refuse us.
    pub fn as_seen_by_peers(&self, unix_time: u64) -> Result<(), CertificateError> {
        let chain: Vec<&[u8]> = self.chain.iter().map(Vec::as_slice).collect();
        self.trust_anchors.verify(&chain, unix_time).map(|_| ())
    }

    /// The certificate request that names the authorities we trust.
    pub(crate) fn certificate_request(&self) -> CertificateRequest {
        CertificateRequest {
            encoding: CertificateEncoding::X509_SIGNATURE,
            authorities: self.trust_anchors.key_hashes(),
        }
    }
}

/// How a member proves who it is, and how it checks the key server in return.
pub enum Credentials {
    /// One key shared with the key servers; both sides prove that they know it.
    PreSharedKey(Secret),
    /// A certificate; the key server must prove itself with one as well.
    Certificate(CertificateCredentials),
}

/// Why a proof of identity was refused, or could not be made. For our own records; a peer hears none of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    /// There is no AUTH or identification payload.
    #[error("no proof of identity")]
    Missing,
    /// The method is not one we accept.
    #[error("authentication method {0} is not accepted")]
    Method(AuthenticationMethod),
    /// There is no pre-shared key for the identity.
    #[error("unknown identity")]
    UnknownIdentity,
    /// The pre-shared keys differ.
    #[error("wrong pre-shared key")]
    SharedKey,
    /// The certificate, its chain or its name is not acceptable.
    #[error("certificate not accepted")]
    Certificate(#[from] CertificateError),
    /// The signature does not verify, or its algorithm is not accepted.
    #[error("wrong signature")]
    Signature,
    /// The identity is proven, but it is not that of a key server we may listen to.
    #[error("the identity is not one of the allowed key servers")]
    IdentityNotAllowed,
    /// The peer cannot verify what our key signs, or signing failed.
    #[error("we cannot prove our own identity to this peer")]
    Own,
}

/// The two IKE_SA_INIT messages, octet by octet as sent and received.
#[derive(Default)]
pub(crate) struct Transcript {
    /// The last request.
    pub(crate) request: Vec<u8>,
    /// The answer to it.
    pub(crate) response: Vec<u8>,
}

/// What every proof in one IKE SA rests on.
pub(crate) struct Proofs<'a> {
    pub(crate) schedule: &'a KeySchedule,
    pub(crate) transcript: &'a Transcript,
    /// Message ID of the authenticating exchange.
    pub(crate) message_id: u32,
}

impl Proofs<'_> {
    /// InitiatorSignedOctets or ResponderSignedOctets (RFC 7296 §2.15, RFC 9242 §3.3). `identity` is IDi' or IDr'.
    fn octets(&self, prover: Role, identity: &[u8]) -> Zeroizing<Vec<u8>> {
        let opening = self.schedule.opening();
        let (message, nonce) = match prover {
            Role::Initiator => (&self.transcript.request, &opening.responder_nonce),
            Role::Responder => (&self.transcript.response, &opening.initiator_nonce),
        };
        let mut octets = Zeroizing::new(message.clone());
        octets.extend_from_slice(nonce);
        let mac = self
            .schedule
            .prf()
            .compute(self.schedule.proof_key(prover), &[identity]);
        octets.extend_from_slice(mac.as_bytes());
        octets.extend_from_slice(&self.schedule.intermediate_authentication(self.message_id));
        octets
    }

    pub(crate) fn mic(&self, prover: Role, identity: &[u8], key: &Secret) -> Secret {
        let prf = self.schedule.prf();
        let padded = prf.compute(key.as_bytes(), &[KEY_PAD]);
        prf.compute(padded.as_bytes(), &[&self.octets(prover, identity)])
    }

    /// Our proof with a pre-shared key.
    pub(crate) fn prove_shared_key(
        &self,
        prover: Role,
        identity: &Identification,
        key: &Secret,
    ) -> Authentication {
        Authentication::SharedKey(self.mic(prover, &identity.body(), key).as_bytes().to_vec())
    }

    /// Checks the peer's proof with a pre-shared key, in constant time.
    pub(crate) fn verify_shared_key(
        &self,
        prover: Role,
        (identity, reserved): (&Identification, [u8; 3]),
        key: &Secret,
        mic: &[u8],
    ) -> Result<(), AuthenticationError> {
        let expected = self.mic(prover, &identity.body_with(reserved), key);
        if !expected.matches(mic) {
            return Err(AuthenticationError::SharedKey);
        }
        Ok(())
    }

    /// The CERT payloads of our proof with a certificate and its AUTH, for a peer that can verify signatures over `hashes`.
    pub(crate) fn prove_certificate(
        &self,
        prover: Role,
        identity: &Identification,
        credentials: &CertificateCredentials,
        hashes: &[HashAlgorithmId],
    ) -> Result<(Vec<Payload>, Authentication), AuthenticationError> {
        let algorithm = credentials.signer.algorithm();
        if !hashes.contains(&algorithm.hash()) {
            return Err(AuthenticationError::Own);
        }
        let octets = self.octets(prover, &identity.body());
        let signature = credentials.signer.sign(&octets);
        let authentication = Authentication::Signature {
            algorithm_identifier: algorithm.algorithm_identifier().to_vec(),
            signature: signature.map_err(|_| AuthenticationError::Own)?,
        };
        let chain = credentials.chain.iter().map(|der| Certificate::x509(der));
        Ok((chain.map(Payload::Certificate).collect(), authentication))
    }

    /// Checks the certificate in the peer's `message` at `unix_time` (seconds), that it covers the identity, and the signature.
    pub(crate) fn verify_certificate(
        &self,
        prover: Role,
        identity: &Identification,
        message: &Payloads,
        anchors: &TrustAnchors,
        unix_time: u64,
    ) -> Result<PeerCertificate, AuthenticationError> {
        let Some(Authentication::Signature {
            algorithm_identifier,
            signature,
        }) = &message.authentication
        else {
            return Err(AuthenticationError::Missing);
        };
        let chain: Vec<&[u8]> = message
            .certificates
            .iter()
            .filter(|certificate| certificate.encoding == CertificateEncoding::X509_SIGNATURE)
            .map(|certificate| certificate.data.as_slice())
            .collect();
        let certificate = anchors.verify(&chain, unix_time)?;
        certificate.covers(identity)?;
        let octets = self.octets(prover, &identity.body_with(message.reserved));
        certificate
            .public_key()
            .verify(algorithm_identifier, &octets, signature)
            .map_err(|_| AuthenticationError::Signature)?;
        Ok(certificate)
    }
}
