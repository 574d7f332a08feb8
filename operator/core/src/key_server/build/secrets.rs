//! Builds the key servers' Secrets from key material that the caller supplies.

use std::collections::BTreeMap;

use crds::v1alpha1::Retention;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::meta;
use crate::key_server::inputs::KeyServerInputs;
use crate::objects::names;

/// Secret entry for the TLS certificate.
pub const TLS_CERTIFICATE_FILE: &str = "tls.crt";
/// Secret entry for the TLS private key.
pub const TLS_KEY_FILE: &str = "tls.key";
/// Secret entry for the TLS CA bundle.
pub const TLS_CA_BUNDLE_FILE: &str = "ca.crt";
/// Secret entry for the certificate chain that key servers present to members.
pub const IKE_CERT_CHAIN_FILE: &str = "chain.pem";
/// Secret entry for the private key of the IKE certificate.
pub const IKE_KEY_FILE: &str = "key.pem";
/// Secret entry for the CA bundle that verifies members.
pub const IKE_CA_BUNDLE_FILE: &str = "trust.pem";
/// Secret entry for the pre-shared keys file.
pub const PRE_SHARED_KEYS_FILE: &str = "pre-shared-keys.yaml";
/// Name of the Secret entry that holds the sealing key, which encrypts key server state at rest.
pub const SEALING_KEY_FILE: &str = "key";

/// A PEM-encoded certificate, private key and CA bundle.
pub struct PemCredentials<'a> {
    pub certificate: &'a str,
    pub key: &'a str,
    pub trust: &'a str,
}

/// Builds the Secret with the credentials that key servers use to authenticate to members.
pub fn build_ike_secret(
    inputs: &KeyServerInputs,
    pem: Option<&PemCredentials<'_>>,
    pre_shared_keys: Option<&str>,
) -> Secret {
    let mut entries = BTreeMap::new();
    if let Some(pem) = pem {
        entries.extend([
            (IKE_CERT_CHAIN_FILE, pem.certificate),
            (IKE_KEY_FILE, pem.key),
            (IKE_CA_BUNDLE_FILE, pem.trust),
        ]);
    }
    if let Some(keys) = pre_shared_keys {
        entries.insert(PRE_SHARED_KEYS_FILE, keys);
    }
    build_secret(inputs, names::ike_secret_name(&inputs.group), "Opaque", entries)
}

/// Builds the Secret for the hex-encoded sealing key, which encrypts key server state at rest.
///
/// With `retention: Retain`, the key server volumes outlive the group. The Secret then gets no
/// owner reference, so that it is kept too.
pub fn build_sealing_key_secret(inputs: &KeyServerInputs, key: &str) -> Secret {
    let entries = BTreeMap::from([(SEALING_KEY_FILE, key)]);
    let name = names::sealing_key_secret_name(&inputs.group);
    let mut secret = build_secret(inputs, name, "Opaque", entries);
    secret.immutable = Some(true);
    let storage = &inputs.key_servers.storage;
    if storage.retention == Retention::Retain && !storage.is_empty_dir() {
        secret.metadata.owner_references = None;
    }
    secret
}

/// Builds a TLS Secret for Raft or the admin API.
pub fn build_tls_secret(
    inputs: &KeyServerInputs,
    name: String,
    pem: &PemCredentials<'_>,
) -> Secret {
    let entries = BTreeMap::from([
        (TLS_CERTIFICATE_FILE, pem.certificate),
        (TLS_KEY_FILE, pem.key),
        (TLS_CA_BUNDLE_FILE, pem.trust),
    ]);
    build_secret(inputs, name, "kubernetes.io/tls", entries)
}

fn build_secret(
    inputs: &KeyServerInputs,
    name: String,
    kind: &str,
    entries: BTreeMap<&str, &str>,
) -> Secret {
    let bytes = |(entry, text): (&str, &str)| (entry.to_owned(), ByteString(text.into()));
    Secret {
        metadata: meta::build_object_meta(inputs, name),
        type_: Some(kind.to_owned()),
        data: Some(entries.into_iter().map(bytes).collect()),
        ..Secret::default()
    }
}
