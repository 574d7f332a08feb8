//! The Secrets of a group in its own namespace: their names, types and entries. What is inside comes from the caller.

use std::collections::BTreeMap;

use crds::v1alpha1::Retention;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::meta;
use crate::key_server::inputs::Inputs;
use crate::names;

/// Entry with a certificate in Secrets for TLS.
pub const TLS_CERTIFICATE: &str = "tls.crt";
/// Entry with its key.
pub const TLS_KEY: &str = "tls.key";
/// Entry with the authorities.
pub const TLS_TRUST: &str = "ca.crt";
/// Entry with the certificate chain towards members.
pub const IKE_CHAIN: &str = "chain.pem";
/// Entry with its key.
pub const IKE_KEY: &str = "key.pem";
/// Entry with the authorities of members.
pub const IKE_TRUST: &str = "trust.pem";
/// Entry with pre-shared keys.
pub const PRE_SHARED_KEYS: &str = "pre-shared-keys.yaml";
/// Entry with the sealing key.
pub const SEALING_KEY: &str = "key";

/// A certificate with its key and the authorities to trust, all in PEM.
pub struct Pem<'a> {
    pub certificate: &'a str,
    pub key: &'a str,
    pub trust: &'a str,
}

/// The Secret with what key servers prove themselves to members with.
pub fn ike(inputs: &Inputs, pem: Option<&Pem<'_>>, pre_shared_keys: Option<&str>) -> Secret {
    let mut entries = BTreeMap::new();
    if let Some(pem) = pem {
        entries.extend([
            (IKE_CHAIN, pem.certificate),
            (IKE_KEY, pem.key),
            (IKE_TRUST, pem.trust),
        ]);
    }
    if let Some(keys) = pre_shared_keys {
        entries.insert(PRE_SHARED_KEYS, keys);
    }
    secret(inputs, names::ike_secret(&inputs.group), "Opaque", entries)
}

/// The Secret with the key that seals the volumes, in hexadecimal. Where volumes are kept when the group is deleted, so
/// is their key: it has no owner.
pub fn sealing(inputs: &Inputs, key: &str) -> Secret {
    let entries = BTreeMap::from([(SEALING_KEY, key)]);
    let name = names::sealing_secret(&inputs.group);
    let mut secret = secret(inputs, name, "Opaque", entries);
    secret.immutable = Some(true);
    if inputs.key_servers.storage.retention == Retention::Retain {
        secret.metadata.owner_references = None;
    }
    secret
}

/// A Secret with a certificate of the cooperative protocol or the admin API.
pub fn for_tls(inputs: &Inputs, name: String, pem: &Pem<'_>) -> Secret {
    let entries = BTreeMap::from([
        (TLS_CERTIFICATE, pem.certificate),
        (TLS_KEY, pem.key),
        (TLS_TRUST, pem.trust),
    ]);
    secret(inputs, name, "kubernetes.io/tls", entries)
}

fn secret(inputs: &Inputs, name: String, kind: &str, entries: BTreeMap<&str, &str>) -> Secret {
    let octets = |(entry, text): (&str, &str)| (entry.to_owned(), ByteString(text.into()));
    Secret {
        metadata: meta::meta(inputs, name),
        type_: Some(kind.to_owned()),
        data: Some(entries.into_iter().map(octets).collect()),
        ..Secret::default()
    }
}
