//! The Kubernetes CSR signer that issues certificates to members outside of pods.
//!
//! A gateway or VM has no service account token. Instead, its administrator creates a
//! `CertificateSigningRequest` (CSR) for [`SIGNER`]. The API server records who created the CSR.
//! The operator signs it if that user has `create` permission on the GroupMember's [`SUBRESOURCE`].
//!
//! * **Names**: the CSR has one subject alternative name, a DNS name. [`crate::pod::identity`]
//!   builds it from the GroupMember's name and namespace. Only this name and the public key are
//!   taken from the CSR.
//! * **Usages**: the CSR can request any subset of [`USAGES`]. The certificate always has all of
//!   them.
//! * **Lifetime**: at most seven days; `expirationSeconds` is ignored. Renew the certificate after
//!   a third of its lifetime.
//! * **Trust**: the last certificate in the response is the CA of the group's key servers, not an
//!   intermediate.
//! * **CA certificates** are never issued.

/// The `spec.signerName` of a member's CertificateSigningRequest.
pub const SIGNER: &str = "getvpn.dev/group-member";

/// The allowed `spec.usages` of a member's CertificateSigningRequest.
pub const USAGES: [&str; 3] = ["digital signature", "client auth", "server auth"];

/// RBAC resource name of GroupMembers. To request a member certificate, a user needs permission on
/// `groupmembers/certificate` (see [`SUBRESOURCE`]).
pub const RESOURCE: &str = "groupmembers";

/// Name of the virtual subresource of [`RESOURCE`] that controls who can request member
/// certificates. It exists only in RBAC rules.
pub const SUBRESOURCE: &str = "certificate";
