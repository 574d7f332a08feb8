//! Identities and credentials of simulated members.

use std::sync::Arc;

use anyhow::{Result, anyhow};
use gikev2::Secret;
use gikev2::crypto::TrustAnchors;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::{CertificateCredentials, Credentials};
use sites::ca::{Ca, Subject};

/// The authentication method of simulated members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum MemberAuthMethod {
    /// A pre-shared key for each member
    #[value(name = "psk")]
    PreSharedKey,
    /// An ECDSA P-256 certificate for each member
    Certificate,
}

/// Returns the host name of a simulated member, which is also its identity (ID_FQDN).
pub fn member_name(index: usize) -> String {
    format!("m-{index}.member.getvpn")
}

fn issue_credentials(ca: &Ca, name: &str, anchors: &Arc<TrustAnchors>) -> Result<Credentials> {
    let (certificate, key) = ca.issue_with_new_key(&Subject::in_lab(name, &[name]))?;
    let signer = PrivateKey::from_pkcs8(key.serialized_der())?;
    Ok(Credentials::Certificate(CertificateCredentials {
        chain: vec![certificate.der],
        signer: Arc::new(signer),
        trust_anchors: Arc::clone(anchors),
    }))
}

/// Generates a random pre-shared key for each of `count` members.
pub fn pre_shared_keys(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|_| runtime::entropy::bytes::<32>().to_vec()).collect()
}

/// Converts pre-shared keys to member credentials.
pub fn from_pre_shared_keys(keys: &[Vec<u8>]) -> Vec<Credentials> {
    keys.iter().map(|key| Credentials::PreSharedKey(Secret::from_slice(key))).collect()
}

/// Issues a certificate for each of `count` members, in parallel on all CPUs.
pub fn certificates(ca: &Ca, count: usize) -> Result<Vec<Credentials>> {
    let anchors = Arc::new(TrustAnchors::new([ca.certificate.der.clone()])?);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let chunk_size = count.div_ceil(threads).max(1);
    let issue_chunk = |first: usize| -> Result<Vec<Credentials>> {
        let names = (first..count.min(first + chunk_size)).map(member_name);
        names.map(|name| issue_credentials(ca, &name, &anchors)).collect()
    };
    std::thread::scope(|scope| {
        let start = |first| scope.spawn(move || issue_chunk(first));
        let running: Vec<_> = (0..count).step_by(chunk_size).map(start).collect();
        let mut issued = Vec::with_capacity(count);
        for thread in running {
            let part =
                thread.join().map_err(|_| anyhow!("a certificate generation thread panicked"))?;
            issued.extend(part?);
        }
        Ok(issued)
    })
}
