//! The key server's logical key hierarchy (LKH, RFC 9838 §3.2, Appendix A).
//!
//! The hierarchy is a tree with up to four children per node. Each leaf is one member's key. Each
//! inner node is a key shared by all members in its subtree. The root is the Rekey SA key and is
//! not stored here.
//!
//! Empty subtrees have no nodes. Small groups therefore store few keys, and rekeys that exclude a
//! member skip empty subtrees.
//!
//! A `plan_*` method computes a change without modifying the tree. The caller can commit the change
//! to its replicated state and then call [`KeyTree::apply`]. The caller supplies all randomness.
//!
//! Every replacement key gets a new Key ID. Key IDs are never reused.

mod position;

use std::collections::{BTreeMap, BTreeSet};

use crate::keys::wrap::{self, WrapError};
use crate::wire::WrappedKey;
use crate::{Entropy, Secret};

pub use position::{MAX_LEAVES, TREE_DEGREE, TREE_DEPTH, TreePosition};

/// Length of a tree key in bytes, equal to the KW_5649_256 key size.
pub const LKH_KEY_LENGTH: usize = 32;

/// A node of the LKH key tree: a position, a Key ID and a key.
pub struct TreeNode {
    /// The node's position in the tree.
    pub position: TreePosition,
    /// The key's identifier within the group; never zero.
    pub key_id: u32,
    /// The node's key.
    pub key: Secret,
}

/// A pending change to the key tree. Applying it removes nodes first and then creates nodes.
pub struct TreeChange {
    /// The value of the tree's Key ID counter when this change was computed. It acts as a version
    /// number: [`KeyTree::apply`] rejects the change if the counter has moved.
    pub expected_next_key_id: u32,
    /// The tree's next Key ID after the change.
    pub next_key_id: u32,
    /// The nodes to remove.
    pub removed: Vec<TreePosition>,
    /// The new nodes. Each replaces any existing node at the same position.
    pub created: Vec<TreeNode>,
}

/// The LKH keys sent to a member at registration. They form a path from the root (the Rekey SA key)
/// to the member's leaf.
pub struct RegistrationLkhKeys {
    /// The Rekey SA's keying material, which is the root of the key tree. It is encrypted with the
    /// next key on the path to the member's leaf.
    pub sa_key: WrappedKey,
    /// The keys of the inner nodes on the path from the root to the member's leaf. Each node's key
    /// is encrypted with the key of its child on that path.
    pub wrap_keys: Vec<WrappedKey>,
    /// The Key ID of the member's leaf key.
    pub leaf_key_id: u32,
    /// The member's leaf key in plaintext. The caller encrypts it with the IKE SA's key-wrapping
    /// key (GSK_w).
    pub leaf_key: Secret,
}

/// The new keys to distribute when a member is removed from the group. They are encrypted so that
/// only the remaining members can decrypt them.
pub struct MemberExclusionKeys {
    /// The new Rekey SA's keying material, encrypted separately for each top-level subtree of the
    /// key tree.
    pub sa_keys: Vec<WrappedKey>,
    /// The new keys of the tree's inner nodes. Each key has one copy per child node, encrypted with
    /// that child's key.
    pub wrap_keys: Vec<WrappedKey>,
}

/// An error from a key tree operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyTreeError {
    /// The leaf is outside the tree.
    #[error("leaf {0} is outside the LKH key tree")]
    NoSuchLeaf(u32),
    /// The leaf is in use already.
    #[error("leaf {0} of the LKH key tree is already in use")]
    LeafInUse(u32),
    /// The leaf is not in use.
    #[error("leaf {0} of the LKH key tree is not in use")]
    LeafFree(u32),
    /// The change is out of date, because the tree was modified after the change was computed.
    #[error("cannot apply a stale update: the LKH key tree has changed in the meantime")]
    Stale,
    /// The Key IDs are exhausted. The group must start over with entirely new keys.
    #[error("LKH key IDs are exhausted: the group must start over with new keys")]
    KeyIdsExhausted,
    /// Imported nodes do not form a tree.
    #[error("malformed LKH key tree")]
    Malformed,
    /// A key could not be wrapped.
    #[error("failed to encrypt a key with its wrapping key from the LKH key tree")]
    Wrap,
}

impl From<WrapError> for KeyTreeError {
    fn from(_: WrapError) -> Self {
        Self::Wrap
    }
}

/// The LKH key tree of one group.
pub struct KeyTree {
    nodes: BTreeMap<TreePosition, TreeNode>,
    next_key_id: u32,
}

impl Default for KeyTree {
    fn default() -> Self {
        Self::new()
    }
}

impl KeyTree {
    /// Creates an empty tree.
    pub fn new() -> Self {
        Self { nodes: BTreeMap::new(), next_key_id: 1 }
    }

    /// Rebuilds a tree from exported nodes.
    ///
    /// # Errors
    ///
    /// [`KeyTreeError::Malformed`] if a position, Key ID or key size is invalid, a Key ID is
    /// duplicated, or a node has no parent.
    pub fn from_nodes(
        nodes: impl IntoIterator<Item = TreeNode>,
        next_key_id: u32,
    ) -> Result<Self, KeyTreeError> {
        let mut tree = Self { nodes: BTreeMap::new(), next_key_id };
        let mut key_ids = BTreeSet::new();
        for node in nodes {
            let acceptable = node.position.is_valid()
                && node.key_id != 0
                && node.key_id < next_key_id
                && node.key.as_bytes().len() == LKH_KEY_LENGTH
                && key_ids.insert(node.key_id);
            if !acceptable || tree.nodes.insert(node.position, node).is_some() {
                return Err(KeyTreeError::Malformed);
            }
        }
        let complete = tree.nodes.keys().all(|position| {
            position.parent().is_none_or(|parent| tree.nodes.contains_key(&parent))
        });
        if complete { Ok(tree) } else { Err(KeyTreeError::Malformed) }
    }

    /// Returns the position, Key ID and key of every node, ordered by position.
    pub fn export_nodes(&self) -> impl Iterator<Item = (TreePosition, u32, &Secret)> {
        self.nodes.iter().map(|(position, node)| (*position, node.key_id, &node.key))
    }

    /// Returns the next Key ID to be assigned.
    pub fn next_key_id(&self) -> u32 {
        self.next_key_id
    }

    /// Returns whether `leaf` is occupied.
    pub fn contains_leaf(&self, leaf: u32) -> bool {
        self.nodes.contains_key(&TreePosition::from_leaf_index(leaf))
    }

    /// Returns the occupied leaves in ascending order.
    pub fn occupied_leaves(&self) -> impl Iterator<Item = u32> {
        let first = TreePosition::from_leaf_index(0);
        self.nodes.range(first..).map(|(position, _)| position.index)
    }

    /// Computes the tree change that adds a member at `leaf`. Generates keys for the leaf and for
    /// any missing ancestors.
    ///
    /// # Errors
    ///
    /// [`KeyTreeError::NoSuchLeaf`], [`KeyTreeError::LeafInUse`],
    /// [`KeyTreeError::KeyIdsExhausted`].
    pub fn plan_member_join(
        &self,
        leaf: u32,
        entropy: &mut dyn Entropy,
    ) -> Result<TreeChange, KeyTreeError> {
        if leaf >= MAX_LEAVES {
            return Err(KeyTreeError::NoSuchLeaf(leaf));
        }
        if self.contains_leaf(leaf) {
            return Err(KeyTreeError::LeafInUse(leaf));
        }
        let missing = TreePosition::from_leaf_index(leaf)
            .path_to_root()
            .filter(|position| !self.nodes.contains_key(position));
        self.build_tree_change(Vec::new(), missing, entropy)
    }

    /// Computes the tree change that excludes the members at `leaves`. The change removes those
    /// leaves and any inner nodes that become empty. All remaining ancestors get new keys.
    ///
    /// # Errors
    ///
    /// [`KeyTreeError::LeafFree`], [`KeyTreeError::KeyIdsExhausted`].
    pub fn plan_member_exclusion(
        &self,
        leaves: &[u32],
        entropy: &mut dyn Entropy,
    ) -> Result<TreeChange, KeyTreeError> {
        let mut removed = BTreeSet::new();
        let mut ancestors = BTreeSet::new();
        for &leaf in leaves {
            if !self.contains_leaf(leaf) {
                return Err(KeyTreeError::LeafFree(leaf));
            }
            removed.insert(TreePosition::from_leaf_index(leaf));
            ancestors.extend(TreePosition::from_leaf_index(leaf).path_to_root().skip(1));
        }
        // Iterate in reverse to visit children before their parents. Positions are sorted by level.
        for &position in ancestors.iter().rev() {
            let occupied = position
                .children()
                .any(|child| self.nodes.contains_key(&child) && !removed.contains(&child));
            if !occupied {
                removed.insert(position);
            }
        }
        ancestors.retain(|position| !removed.contains(position));
        self.build_tree_change(removed.into_iter().collect(), ancestors.into_iter(), entropy)
    }

    fn build_tree_change(
        &self,
        removed: Vec<TreePosition>,
        created: impl Iterator<Item = TreePosition>,
        entropy: &mut dyn Entropy,
    ) -> Result<TreeChange, KeyTreeError> {
        let mut next_key_id = self.next_key_id;
        let mut nodes = Vec::new();
        for position in created {
            let key_id = next_key_id;
            next_key_id = next_key_id.checked_add(1).ok_or(KeyTreeError::KeyIdsExhausted)?;
            nodes.push(TreeNode { position, key_id, key: Secret::random(LKH_KEY_LENGTH, entropy) });
        }
        Ok(TreeChange {
            expected_next_key_id: self.next_key_id,
            next_key_id,
            removed,
            created: nodes,
        })
    }

    /// Applies a previously computed change to the tree.
    ///
    /// # Errors
    ///
    /// [`KeyTreeError::Stale`] if the change is out of date. The tree is then left unmodified.
    pub fn apply(&mut self, change: &TreeChange) -> Result<(), KeyTreeError> {
        let removable = change.removed.iter().all(|position| self.nodes.contains_key(position));
        let creatable = change.created.iter().all(|node| node.position.is_valid());
        if change.expected_next_key_id != self.next_key_id || !removable || !creatable {
            return Err(KeyTreeError::Stale);
        }
        for position in &change.removed {
            self.nodes.remove(position);
        }
        for node in &change.created {
            let key = node.key.clone_secret();
            self.nodes.insert(node.position, TreeNode { key, ..*node });
        }
        self.next_key_id = change.next_key_id;
        Ok(())
    }

    /// Builds the LKH keys to send to a registering member (RFC 9838 Appendix A.2).
    ///
    /// # Errors
    ///
    /// [`KeyTreeError::LeafFree`] if the leaf is unoccupied.
    pub fn build_registration_keys(
        &self,
        leaf: u32,
        rekey_sa_key: &Secret,
    ) -> Result<RegistrationLkhKeys, KeyTreeError> {
        let leaf_node = self
            .nodes
            .get(&TreePosition::from_leaf_index(leaf))
            .ok_or(KeyTreeError::LeafFree(leaf))?;
        let mut wrap_keys = Vec::new();
        let mut child = leaf_node;
        for position in TreePosition::from_leaf_index(leaf).path_to_root().skip(1) {
            let node = self.nodes.get(&position).ok_or(KeyTreeError::Malformed)?;
            wrap_keys.push(wrap_with_node_key(node.key_id, &node.key, child)?);
            child = node;
        }
        wrap_keys.reverse();
        Ok(RegistrationLkhKeys {
            sa_key: wrap_with_node_key(0, rekey_sa_key, child)?,
            wrap_keys,
            leaf_key_id: leaf_node.key_id,
            leaf_key: leaf_node.key.clone_secret(),
        })
    }

    /// Builds the encrypted keys for a rekey that excludes members (RFC 9838 Appendix A.4). The
    /// result holds the new Rekey SA key and the new LKH keys. Only the remaining members can
    /// decrypt it. Apply `change` to the tree first.
    ///
    /// # Errors
    ///
    /// [`KeyTreeError::Malformed`] if `change` is not the most recently applied change.
    pub fn build_exclusion_keys(
        &self,
        change: &TreeChange,
        new_rekey_sa_key: &Secret,
    ) -> Result<MemberExclusionKeys, KeyTreeError> {
        let mut wrap_keys = Vec::new();
        for created in &change.created {
            let node = self.nodes.get(&created.position).ok_or(KeyTreeError::Malformed)?;
            if node.key_id != created.key_id || created.position.level == TREE_DEPTH {
                return Err(KeyTreeError::Malformed);
            }
            for child in created.position.children() {
                if let Some(child) = self.nodes.get(&child) {
                    wrap_keys.push(wrap_with_node_key(node.key_id, &node.key, child)?);
                }
            }
        }
        let mut sa_keys = Vec::new();
        for index in 0..TREE_DEGREE {
            if let Some(node) = self.nodes.get(&TreePosition { level: 1, index }) {
                sa_keys.push(wrap_with_node_key(0, new_rekey_sa_key, node)?);
            }
        }
        Ok(MemberExclusionKeys { sa_keys, wrap_keys })
    }
}

/// Wraps `key` with the key of `node`.
fn wrap_with_node_key(
    key_id: u32,
    key: &Secret,
    node: &TreeNode,
) -> Result<WrappedKey, KeyTreeError> {
    Ok(WrappedKey {
        key_id,
        kwk_id: node.key_id,
        encrypted: wrap::wrap(&node.key, key.as_bytes())?,
    })
}
