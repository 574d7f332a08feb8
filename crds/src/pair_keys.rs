//! The public values from which two members derive their pair keys (ADR 26).

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Request header of a member that supports pair keys.
pub const SUPPORTS_PAIR_KEYS: &str = "getvpn-supports-pair-keys";

/// A compressed P-256 point (SEC 1 §2.3.3), serialized in hexadecimal. It may not be on the curve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 33]);

/// A hash of the UID of the pod or host that has an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner(pub u64);

/// The member that has an address or a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerKey {
    /// The member.
    pub owner: Owner,
    /// Its public key.
    pub key: PublicKey,
}

constructors! {
    PeerKey(owner: Owner, key: PublicKey) {}
}

impl Serialize for PublicKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(self.0))
    }
}

impl<'de> Deserialize<'de> for PublicKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut key = [0; 33];
        hex::decode_to_slice(String::deserialize(deserializer)?, &mut key).map_err(|_| {
            serde::de::Error::custom("a public key must have 66 hexadecimal digits")
        })?;
        Ok(Self(key))
    }
}
