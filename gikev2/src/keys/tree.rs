//! The keys that one member holds in the logical key hierarchy (LKH). RFC 9838 §3.3 calls them the
//! Working Key Path.

use std::collections::BTreeSet;

use crate::Secret;
use crate::wire::WrappedKey;

use super::wrap;

/// Maximum depth of nested key wrapping. In a logical key hierarchy (LKH), each key is encrypted
/// with another key, which may itself be encrypted.
const MAX_KEY_CHAIN_LEN: usize = 64;
/// Maximum number of wrapped keys in one message.
const MAX_WRAPPED_KEYS: usize = 4096;

/// A failure to decrypt the Rekey SA key with the member's LKH keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyPathError {
    /// None of this member's keys can decrypt the Rekey SA key, directly or indirectly. The member
    /// has been excluded from the group.
    #[error("this member has no LKH key that can unwrap the Rekey SA key")]
    NoPath,
    /// A key in the chain failed to unwrap. The error deliberately carries no detail.
    #[error("failed to unwrap a key on the LKH key path")]
    Unwrap,
    /// The number of wrapped keys in the message exceeds the limit. No valid key tree needs that
    /// many.
    #[error("too many wrapped keys")]
    TooMany,
}

struct LkhKey {
    key_id: u32,
    key: Secret,
}

/// A member's keys in the logical key hierarchy (LKH). Empty if the group does not use LKH.
///
/// LKH is a tree of keys with one leaf per member. These keys form the path from just below the
/// root to the member's leaf. The root is the Rekey SA key.
#[derive(Default)]
pub struct WorkingKeyPath {
    keys: Vec<LkhKey>,
}

/// The result of [`WorkingKeyPath::unwrap_sa_key`].
pub struct UnwrappedSaKey {
    /// The Rekey SA's keying material.
    pub key: Secret,
    /// The member's updated LKH keys, or `None` if they are unchanged.
    pub path: Option<WorkingKeyPath>,
}

impl WorkingKeyPath {
    /// Returns the Key IDs in order from the root to the leaf.
    pub fn key_ids(&self) -> impl Iterator<Item = u32> {
        self.keys.iter().map(|key| key.key_id)
    }

    /// Returns whether the path has no keys.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Decrypts the Rekey SA key and computes the member's new LKH keys. The caller must validate
    /// the whole message before installing the new keys.
    ///
    /// `sa_keys` and `wrap_keys` are the received SA_KEY and WRAP_KEY attributes. `default_key` is
    /// the key-wrapping key (GSK_w) of the SA that carried them.
    ///
    /// # Errors
    /// [`KeyPathError`].
    pub fn unwrap_sa_key(
        &self,
        default_key: &Secret,
        sa_keys: &[WrappedKey],
        wrap_keys: &[WrappedKey],
    ) -> Result<UnwrappedSaKey, KeyPathError> {
        if sa_keys.len().saturating_add(wrap_keys.len()) > MAX_WRAPPED_KEYS {
            return Err(KeyPathError::TooMany);
        }
        let mut outcome = KeyPathError::NoPath;
        for sa_key in sa_keys {
            match self.unwrap_key_chain(sa_key, wrap_keys, default_key) {
                Ok(found) => return Ok(found),
                Err(KeyPathError::NoPath) => {}
                Err(error) => outcome = error,
            }
        }
        Err(outcome)
    }

    /// Decrypts `sa_key`, whose wrapping key may itself be wrapped with another key.
    ///
    /// Each wrapped key carries the ID of its wrapping key. This method follows those IDs to a key
    /// that the member already has, then decrypts the keys in reverse order.
    fn unwrap_key_chain(
        &self,
        sa_key: &WrappedKey,
        wrap_keys: &[WrappedKey],
        default_key: &Secret,
    ) -> Result<UnwrappedSaKey, KeyPathError> {
        let mut chain = vec![sa_key];
        let mut visited = BTreeSet::new();
        let known = self
            .find_wrapping_key_chain(&mut chain, &mut visited, wrap_keys)
            .ok_or(KeyPathError::NoPath)?;

        // Decrypt the chain, starting from a key that the member already has. Each decrypted key
        // unwraps the next. The last one is the Rekey SA key.
        let mut key = known
            .and_then(|index| self.keys.get(index))
            .map_or(default_key, |known| &known.key)
            .clone_secret();
        let mut new_keys = Vec::with_capacity(chain.len());
        for wrapped in chain.iter().rev() {
            key = wrap::unwrap(&key, &wrapped.encrypted).map_err(|_| KeyPathError::Unwrap)?;
            new_keys.push(LkhKey { key_id: wrapped.key_id, key: key.clone_secret() });
        }
        new_keys.pop();
        new_keys.reverse();

        // Update the keys that the member holds in the key tree (RFC 9838 §3.3):
        //
        // * If the message had no new tree keys for this member, keep the current keys.
        // * If the first new key was encrypted with the default wrapping key (GSK_w), replace all
        //   keys.
        // * If it was encrypted with one of the member's tree keys, replace only the keys above
        //   that one.
        if new_keys.is_empty() {
            return Ok(UnwrappedSaKey { key, path: None });
        }
        let kept = known.and_then(|index| self.keys.get(index..)).unwrap_or_default();
        new_keys.extend(
            kept.iter().map(|kept| LkhKey { key_id: kept.key_id, key: kept.key.clone_secret() }),
        );
        Ok(UnwrappedSaKey { key, path: Some(Self { keys: new_keys }) })
    }

    /// Finds the keys needed to decrypt the last key in `chain`, and appends them to `chain`.
    ///
    /// Each encrypted key names the key that decrypts it. This method follows those references
    /// until it reaches a key that the member already has. It searches depth-first, because a
    /// message may hold several copies of a key, one per subtree. Returns:
    ///
    /// * `Some(Some(index))` if the search reaches `self.keys[index]`.
    /// * `Some(None)` if it reaches the default wrapping key (GSK_w).
    /// * `None` if it reaches no known key.
    fn find_wrapping_key_chain<'m>(
        &self,
        chain: &mut Vec<&'m WrappedKey>,
        visited: &mut BTreeSet<u32>,
        wrap_keys: &'m [WrappedKey],
    ) -> Option<Option<usize>> {
        let kwk_id = chain.last()?.kwk_id;
        if kwk_id == 0 {
            return Some(None);
        }
        if let Some(index) = self.keys.iter().position(|known| known.key_id == kwk_id) {
            return Some(Some(index));
        }
        if chain.len() >= MAX_KEY_CHAIN_LEN || !visited.insert(kwk_id) {
            return None;
        }
        for candidate in wrap_keys.iter().filter(|candidate| candidate.key_id == kwk_id) {
            chain.push(candidate);
            if let Some(found) = self.find_wrapping_key_chain(chain, visited, wrap_keys) {
                return Some(found);
            }
            chain.pop();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Secret {
        Secret::new(vec![byte; 32])
    }

    fn wrap_key(key_id: u32, kwk_id: u32, kwk: &Secret, content: &[u8]) -> WrappedKey {
        WrappedKey { key_id, kwk_id, encrypted: wrap::wrap(kwk, content).expect("fits") }
    }

    /// Unwraps the keys of GM A's registration from RFC 9838 Appendix A.2.
    fn register_member_a() -> UnwrappedSaKey {
        let sa_keys = [wrap_key(0, 1, &key(1), &[0xa1; 68])];
        let wrap_keys = [
            wrap_key(1, 3, &key(3), &[1; 32]),
            wrap_key(3, 7, &key(7), &[3; 32]),
            wrap_key(7, 0, &key(200), &[7; 32]),
        ];
        WorkingKeyPath::default()
            .unwrap_sa_key(&key(200), &sa_keys, &wrap_keys)
            .unwrap_or_else(|error| panic!("a path to GSK_w: {error}"))
    }

    #[test]
    fn a_registration_stores_the_path_from_root_to_leaf() {
        let found = register_member_a();
        assert!(found.key.constant_time_eq(&[0xa1; 68]));
        let path = found.path.expect("new keys");
        assert_eq!(path.key_ids().collect::<Vec<_>>(), [1, 3, 7]);
    }

    #[test]
    fn a_rekey_without_membership_change_keeps_the_path() {
        let path = register_member_a().path.expect("new keys");
        let found = path
            .unwrap_sa_key(&key(50), &[wrap_key(0, 0, &key(50), &[0xa2; 68])], &[])
            .unwrap_or_else(|error| panic!("wrapped with GSK_w: {error}"));
        assert!(found.key.constant_time_eq(&[0xa2; 68]));
        assert!(found.path.is_none());
    }

    /// The example of RFC 9838 Appendix A.4 for member E, whose parent key 5 and grandparent key 2
    /// are replaced by 16 and 15.
    #[test]
    fn replaces_keys_above_known_key() {
        let path = WorkingKeyPath {
            keys: [(2, 2), (5, 5), (11, 11)]
                .map(|(key_id, byte)| LkhKey { key_id, key: key(byte) })
                .into(),
        };
        let sa_keys =
            [wrap_key(0, 1, &key(1), &[0xa3; 68]), wrap_key(0, 15, &key(15), &[0xa3; 68])];
        let wrap_keys = [
            wrap_key(15, 6, &key(6), &[15; 32]),
            wrap_key(15, 16, &key(16), &[15; 32]),
            wrap_key(16, 11, &key(11), &[16; 32]),
        ];
        let found = path
            .unwrap_sa_key(&key(99), &sa_keys, &wrap_keys)
            .unwrap_or_else(|error| panic!("member E should not be excluded: {error}"));
        assert!(found.key.constant_time_eq(&[0xa3; 68]));
        let path = found.path.expect("new keys");
        assert_eq!(path.key_ids().collect::<Vec<_>>(), [15, 16, 11]);
    }

    #[test]
    fn the_excluded_member_finds_no_path() {
        let path = WorkingKeyPath {
            keys: [(2, 2), (5, 5), (12, 12)]
                .map(|(key_id, byte)| LkhKey { key_id, key: key(byte) })
                .into(),
        };
        let sa_keys =
            [wrap_key(0, 1, &key(1), &[0xa3; 68]), wrap_key(0, 15, &key(15), &[0xa3; 68])];
        let wrap_keys =
            [wrap_key(15, 16, &key(16), &[15; 32]), wrap_key(16, 11, &key(11), &[16; 32])];
        assert_eq!(
            path.unwrap_sa_key(&key(99), &sa_keys, &wrap_keys).err(),
            Some(KeyPathError::NoPath)
        );
    }

    #[test]
    fn search_terminates_on_key_cycle() {
        let sa_keys = [wrap_key(0, 1, &key(1), &[0; 68])];
        let wrap_keys = [wrap_key(1, 2, &key(2), &[1; 32]), wrap_key(2, 1, &key(1), &[2; 32])];
        assert_eq!(
            WorkingKeyPath::default().unwrap_sa_key(&key(9), &sa_keys, &wrap_keys).err(),
            Some(KeyPathError::NoPath)
        );
    }
}
