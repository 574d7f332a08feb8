//! Derives the keys of two members from ECDH and a TEK. `docs/reference/pair-keys.md` specifies it.

use aws_lc_rs::agreement::{self, ECDH_P256, UnparsedPublicKey};
use aws_lc_rs::encoding::{AsBigEndian, EcPublicKeyCompressedBin};
use aws_lc_rs::hkdf;
use crds::pair_keys::PublicKey;
use zeroize::Zeroizing;

use super::{Algorithm, KeyMaterial, Spi};

const KEY_AND_SALT_LEN: usize = Algorithm::Aes256Gcm.keying_material_length();

/// A member's static key.
pub struct PrivateKey {
    key: agreement::PrivateKey,
    public: PublicKey,
}

/// The result of ECDH with one peer.
pub struct SharedSecret(Zeroizing<Vec<u8>>);

impl PrivateKey {
    /// Returns `None` unless `scalar` is a big-endian P-256 private key.
    pub fn new(scalar: &[u8]) -> Option<Self> {
        let key = agreement::PrivateKey::from_private_key(&ECDH_P256, scalar).ok()?;
        let point: EcPublicKeyCompressedBin<'_> =
            key.compute_public_key().ok()?.as_be_bytes().ok()?;
        let public = PublicKey(point.as_ref().try_into().ok()?);
        Some(Self { key, public })
    }

    pub fn public(&self) -> PublicKey {
        self.public
    }

    /// Returns `None` if the peer's point is not on the curve.
    pub fn agree(&self, peer: &PublicKey) -> Option<SharedSecret> {
        let peer = UnparsedPublicKey::new(&ECDH_P256, &peer.0);
        agreement::agree(&self.key, peer, (), |it| Ok(SharedSecret(it.to_vec().into()))).ok()
    }
}

/// The inputs that all members share.
pub struct GroupSecret {
    tek: Zeroizing<Vec<u8>>,
    group_id: u32,
    spi: Spi,
}

impl GroupSecret {
    pub fn new(tek: &KeyMaterial, group_id: u32, spi: Spi) -> Self {
        Self { tek: [tek.key(), &tek.salt()].concat().into(), group_id, spi }
    }

    pub fn pair_key(
        &self,
        shared: &SharedSecret,
        sender: &PublicKey,
        receiver: &PublicKey,
    ) -> KeyMaterial {
        self.derive(&shared.0, b"getvpn pair v1", [&sender.0, &receiver.0])
    }

    pub fn hello_key(&self) -> KeyMaterial {
        self.derive(&[], b"getvpn hello v1", [&[], &[]])
    }

    fn derive(&self, secret: &[u8], label: &[u8], [sender, receiver]: [&[u8]; 2]) -> KeyMaterial {
        struct Length;
        impl hkdf::KeyType for Length {
            fn len(&self) -> usize {
                KEY_AND_SALT_LEN
            }
        }
        let info =
            [label, &self.group_id.to_be_bytes(), &self.spi.0.to_be_bytes(), sender, receiver];
        let mut output = Zeroizing::new([0; KEY_AND_SALT_LEN]);
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA384, &self.tek).extract(secret);
        extracted
            .expand(&info, Length)
            .and_then(|it| it.fill(&mut *output))
            .expect("one block is within the limit of HKDF");
        KeyMaterial::new(Algorithm::Aes256Gcm, &*output).expect("the length of that algorithm")
    }
}
