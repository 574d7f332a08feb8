//! The Kubernetes CSR signer that issues certificates to members outside of pods.
//!
//! A gateway or VM has no service-account token, but its administrator can authenticate to the
//! Kubernetes API. The administrator creates a `CertificateSigningRequest` for [`SIGNER`], and the
//! API server records the requester's identity. The operator signs the request if the requester may
//! `create` the [`SUBRESOURCE`] of the requested GroupMember.
//!
//! * **Names**: the request has one subject alternative name, the DNS name [`crate::pod::identity`]
//!   of a GroupMember and its namespace. Apart from that name, only the public key is used.
//! * **Usages**: any subset of [`USAGES`]. The certificate always has all of them.
//! * **Lifetime**: at most seven days; `expirationSeconds` is ignored. Renew the certificate after
//!   a third of its lifetime.
//! * **Trust**: the last certificate in the response is the CA of the group's key servers, not an
//!   intermediate.
//! * **CA certificates** are never issued.

/// `spec.signerName` of the request.
pub const SIGNER: &str = "getvpn.dev/group-member";

/// `spec.usages` of the request.
pub const USAGES: [&str; 3] = ["digital signature", "client auth", "server auth"];

/// The RBAC resource whose [`SUBRESOURCE`] grants permission to obtain a GroupMember's certificate.
pub const RESOURCE: &str = "groupmembers";

/// Virtual subresource of [`RESOURCE`] that exists only in RBAC rules.
pub const SUBRESOURCE: &str = "certificate";
