//! Pre-shared key and certificate authentication in GSA_AUTH and IKE_AUTH (RFC 7296 §2.15,
//! RFC 7427).
//!
//! The AUTH payload covers the sender's IKE_SA_INIT message, the receiver's nonce, the sender's
//! identity and all IKE_INTERMEDIATE messages.
//!
//! NULL authentication, SHA-1 signatures and PKCS#1 v1.5 signatures are not supported.

use std::sync::Arc;

use zeroize::Zeroizing;

use crate::Secret;
use crate::crypto::certificate::{
    self, CertificateError, LocalCertificateError, PeerCertificate, TrustAnchors,
};
use crate::crypto::signature::Signer;
use crate::wire::{
    Authentication, AuthenticationMethod, Certificate, CertificateEncoding, CertificateRequest,
    HashAlgorithmId, Identification, Payload,
};

use super::key_schedule::{KeySchedule, Role};
use super::payloads::Payloads;

/// The pad string for pre-shared key authentication (RFC 7296 §2.15).
const PSK_AUTH_KEY_PAD: &[u8] = b"Key Pad for IKEv2";

/// Hash algorithms accepted in the peer's signatures (RFC 7427 §4). Ed25519 signs the unhashed
/// message, so it uses the `IDENTITY` hash (RFC 8420).
pub(crate) const SUPPORTED_SIGNATURE_HASHES: [HashAlgorithmId; 4] = [
    HashAlgorithmId::SHA2_256,
    HashAlgorithmId::SHA2_384,
    HashAlgorithmId::SHA2_512,
    HashAlgorithmId::IDENTITY,
];

/// A store of members' pre-shared keys.
///
/// Response times should not reveal which identities exist. AUTH verification takes equally long
/// for known and unknown identities. As far as possible, a lookup in this store should do the same.
pub trait PreSharedKeys: Send + Sync {
    /// Returns the pre-shared key for `identity`, if any.
    fn key(&self, identity: &Identification) -> Option<&Secret>;
}

/// The local certificate chain, its private key, and the trust anchors for verifying peers.
#[derive(Clone)]
pub struct CertificateCredentials {
    /// DER certificates: the leaf first, then intermediates. The trust anchor is not sent.
    pub chain: Vec<Vec<u8>>,
    /// The signer for the leaf certificate's private key.
    pub signer: Arc<dyn Signer>,
    /// The CAs trusted to issue peer certificates.
    pub trust_anchors: Arc<TrustAnchors>,
}

impl CertificateCredentials {
    /// Checks that these credentials can authenticate as `identity`.
    ///
    /// # Errors
    /// [`LocalCertificateError`] if the certificate, private key or identity is misconfigured.
    pub fn check_identity(&self, identity: &Identification) -> Result<(), LocalCertificateError> {
        certificate::check_local_certificate(&self.chain, self.signer.public_key_spki(), identity)
    }

    /// Returns the leaf certificate's subject as an IKE identity.
    ///
    /// # Errors
    /// [`CertificateError`] if the certificate cannot be parsed.
    pub fn distinguished_name(&self) -> Result<Identification, CertificateError> {
        let leaf = self.chain.first().ok_or(CertificateError::Missing)?;
        certificate::parse_subject_der(leaf)
            .map(|name| Identification::from_distinguished_name(&name))
    }

    /// Verifies the local certificate chain against the local trust anchors. `unix_time` is in
    /// seconds.
    ///
    /// # Errors
    /// [`CertificateError`] if the chain is invalid. A peer with the same trust anchors would get
    /// the same error.
    pub fn verify_own_chain(&self, unix_time: u64) -> Result<(), CertificateError> {
        let chain: Vec<&[u8]> = self.chain.iter().map(Vec::as_slice).collect();
        self.trust_anchors.verify_chain(&chain, unix_time).map(|_| ())
    }

    /// Returns a CERTREQ payload that lists the trusted CAs.
    pub(crate) fn build_certificate_request(&self) -> CertificateRequest {
        CertificateRequest {
            encoding: CertificateEncoding::X509_SIGNATURE,
            ca_hashes: self.trust_anchors.ca_key_hashes(),
        }
    }
}

/// The credentials that a member uses to authenticate itself and to verify the key server.
pub enum Credentials {
    /// A pre-shared key that authenticates both the member and the key server.
    PreSharedKey(Secret),
    /// A certificate. The key server must also authenticate with a certificate.
    Certificate(CertificateCredentials),
}

/// A failure to verify or create an AUTH payload. The error is only logged locally and is never
/// sent to the peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    /// There is no AUTH or identification payload.
    #[error("missing AUTH or ID payload")]
    Missing,
    /// The authentication method is not accepted.
    #[error("authentication method {0} is not accepted")]
    Method(AuthenticationMethod),
    /// There is no pre-shared key for the identity.
    #[error("unknown identity")]
    UnknownIdentity,
    /// The peer used the wrong pre-shared key.
    #[error("wrong pre-shared key")]
    SharedKey,
    /// The peer's certificate chain is invalid or does not match the peer's identity.
    #[error("certificate not accepted")]
    Certificate(#[from] CertificateError),
    /// The signature does not verify, or its algorithm is not accepted.
    #[error("wrong signature")]
    Signature,
    /// The peer authenticated, but its identity is not an allowed key server.
    #[error("the peer's identity is not one of the allowed key servers")]
    IdentityNotAllowed,
    /// Signing failed, or the peer does not accept the hash algorithm that the local key uses.
    #[error("cannot create an AUTH signature that this peer can verify")]
    CannotSign,
}

/// The exact bytes of the IKE_SA_INIT request and response, kept because the AUTH payloads cover
/// them.
#[derive(Default)]
pub(crate) struct Transcript {
    /// The most recent IKE_SA_INIT request.
    pub(crate) request: Vec<u8>,
    /// The IKE_SA_INIT response.
    pub(crate) response: Vec<u8>,
}

/// The IKE SA state needed to create and verify AUTH payloads.
pub(crate) struct AuthContext<'a> {
    pub(crate) schedule: &'a KeySchedule,
    pub(crate) transcript: &'a Transcript,
    /// Message ID of the GSA_AUTH or IKE_AUTH exchange.
    pub(crate) message_id: u32,
}

impl AuthContext<'_> {
    /// Returns the bytes that the AUTH payload covers: `InitiatorSignedOctets` or
    /// `ResponderSignedOctets` (RFC 7296 §2.15, RFC 9242 §3.3). `identity` is the body of the
    /// sender's ID payload.
    fn build_signed_bytes(&self, sender: Role, identity: &[u8]) -> Zeroizing<Vec<u8>> {
        let init_params = self.schedule.init_params();
        let (message, nonce) = match sender {
            Role::Initiator => (&self.transcript.request, &init_params.responder_nonce),
            Role::Responder => (&self.transcript.response, &init_params.initiator_nonce),
        };
        let mut bytes = Zeroizing::new(message.clone());
        bytes.extend_from_slice(nonce);
        let mac = self.schedule.prf().compute(self.schedule.auth_payload_key(sender), &[identity]);
        bytes.extend_from_slice(mac.as_bytes());
        bytes.extend_from_slice(&self.schedule.intermediate_auth_data(self.message_id));
        bytes
    }

    pub(crate) fn compute_psk_auth_data(
        &self,
        sender: Role,
        identity: &[u8],
        key: &Secret,
    ) -> Secret {
        let prf = self.schedule.prf();
        let padded = prf.compute(key.as_bytes(), &[PSK_AUTH_KEY_PAD]);
        prf.compute(padded.as_bytes(), &[&self.build_signed_bytes(sender, identity)])
    }

    /// Creates the AUTH payload for pre-shared key authentication.
    pub(crate) fn create_shared_key_auth(
        &self,
        sender: Role,
        identity: &Identification,
        key: &Secret,
    ) -> Authentication {
        Authentication::SharedKey(
            self.compute_psk_auth_data(sender, &identity.encode_body(), key).as_bytes().to_vec(),
        )
    }

    /// Verifies the peer's pre-shared key AUTH data in constant time.
    pub(crate) fn verify_shared_key(
        &self,
        sender: Role,
        (identity, reserved): (&Identification, [u8; 3]),
        key: &Secret,
        mic: &[u8],
    ) -> Result<(), AuthenticationError> {
        let expected = self.compute_psk_auth_data(
            sender,
            &identity.encode_body_with_reserved_bytes(reserved),
            key,
        );
        if !expected.constant_time_eq(mic) {
            return Err(AuthenticationError::SharedKey);
        }
        Ok(())
    }

    /// Creates the CERT and AUTH payloads for certificate authentication. `peer_hashes` lists the
    /// hash algorithms that the peer accepts in signatures.
    pub(crate) fn create_certificate_auth(
        &self,
        sender: Role,
        identity: &Identification,
        credentials: &CertificateCredentials,
        peer_hashes: &[HashAlgorithmId],
    ) -> Result<(Vec<Payload>, Authentication), AuthenticationError> {
        let algorithm = credentials.signer.algorithm();
        if !peer_hashes.contains(&algorithm.hash_algorithm_id()) {
            return Err(AuthenticationError::CannotSign);
        }
        let bytes = self.build_signed_bytes(sender, &identity.encode_body());
        let signature = credentials.signer.sign(&bytes);
        let authentication = Authentication::Signature {
            algorithm_identifier: algorithm.algorithm_identifier().to_vec(),
            signature: signature.map_err(|_| AuthenticationError::CannotSign)?,
        };
        let chain = credentials.chain.iter().map(|der| Certificate::from_x509_der(der));
        Ok((chain.map(Payload::Certificate).collect(), authentication))
    }

    /// Verifies the peer's certificate chain and AUTH signature. The leaf certificate must match
    /// `identity`. `unix_time` is in seconds.
    pub(crate) fn verify_certificate(
        &self,
        sender: Role,
        identity: &Identification,
        message: &Payloads,
        anchors: &TrustAnchors,
        unix_time: u64,
    ) -> Result<PeerCertificate, AuthenticationError> {
        let Some(Authentication::Signature { algorithm_identifier, signature }) =
            &message.authentication
        else {
            return Err(AuthenticationError::Missing);
        };
        let chain: Vec<&[u8]> = message
            .certificates
            .iter()
            .filter(|certificate| certificate.encoding == CertificateEncoding::X509_SIGNATURE)
            .map(|certificate| certificate.data.as_slice())
            .collect();
        let certificate = anchors.verify_chain(&chain, unix_time)?;
        certificate.verify_identity(identity)?;
        let bytes = self.build_signed_bytes(
            sender,
            &identity.encode_body_with_reserved_bytes(message.reserved),
        );
        certificate
            .public_key()
            .verify(algorithm_identifier, &bytes, signature)
            .map_err(|_| AuthenticationError::Signature)?;
        Ok(certificate)
    }
}
