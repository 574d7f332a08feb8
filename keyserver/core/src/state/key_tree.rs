//! The logical key hierarchy (LKH) of a group as replicated state (RFC 9838 §3.2).
//!
//! The `gikev2` crate implements the tree. This module makes it serialisable for commands and
//! snapshots.

use gikev2::Entropy;
use gikev2::rekey::key_tree::{
    KeyTree, KeyTreeError, LKH_KEY_LENGTH, MAX_LEAVES, TREE_DEPTH, TreeChange, TreeNode,
    TreePosition,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::secret::SecretBytes;

/// Maximum number of random bytes that a registration needs: one key per tree level.
pub const REGISTRATION_ENTROPY_LEN: usize = TREE_DEPTH as usize * LKH_KEY_LENGTH;

/// The serialisable form of a key tree node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct StoredNode {
    level: u8,
    index: u32,
    key_id: u32,
    key: SecretBytes,
}

impl StoredNode {
    fn from_node(node: &TreeNode) -> Self {
        let TreePosition { level, index } = node.position;
        Self { level, index, key_id: node.key_id, key: SecretBytes::from(&node.key) }
    }

    fn to_node(&self) -> TreeNode {
        TreeNode {
            position: TreePosition { level: self.level, index: self.index },
            key_id: self.key_id,
            key: self.key.to_secret(),
        }
    }
}

/// The serialisable form of a key tree change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TreeUpdate {
    planned_from: u32,
    next_key_id: u32,
    removed: Vec<(u8, u32)>,
    created: Vec<StoredNode>,
}

impl TreeUpdate {
    /// Returns the leaves that the update removes.
    pub fn removed_leaves(&self) -> impl Iterator<Item = u32> + '_ {
        self.removed.iter().filter(|(level, _)| *level == TREE_DEPTH).map(|(_, index)| *index)
    }

    /// Converts this key tree update to the `gikev2` crate's `TreeChange`.
    pub(crate) fn to_tree_change(&self) -> TreeChange {
        TreeChange {
            expected_next_key_id: self.planned_from,
            next_key_id: self.next_key_id,
            removed: self
                .removed
                .iter()
                .map(|&(level, index)| TreePosition { level, index })
                .collect(),
            created: self.created.iter().map(StoredNode::to_node).collect(),
        }
    }
}

impl From<&TreeChange> for TreeUpdate {
    fn from(change: &TreeChange) -> Self {
        Self {
            planned_from: change.expected_next_key_id,
            next_key_id: change.next_key_id,
            removed: change
                .removed
                .iter()
                .map(|position| (position.level, position.index))
                .collect(),
            created: change.created.iter().map(StoredNode::from_node).collect(),
        }
    }
}

#[derive(Default)]
pub struct GroupKeyTree {
    tree: KeyTree,
    /// Index at which the search for a free leaf starts. All leaves below it are in use.
    free_leaf_hint: u32,
}

impl GroupKeyTree {
    pub fn tree(&self) -> &KeyTree {
        &self.tree
    }

    /// Clones the key tree by exporting and reimporting its nodes. Errors are not expected.
    pub fn try_clone_tree(&self) -> Result<KeyTree, KeyTreeError> {
        let nodes = self.tree.export_nodes().map(|(position, key_id, key)| TreeNode {
            position,
            key_id,
            key: key.clone_secret(),
        });
        KeyTree::from_nodes(nodes, self.tree.next_key_id())
    }

    /// Assigns a free leaf to a member, with keys taken from `entropy`. Returns the leaf, or `None`
    /// if the tree is full.
    pub(crate) fn add_member(&mut self, entropy: &SecretBytes) -> Option<u32> {
        let leaf =
            (self.free_leaf_hint..MAX_LEAVES).find(|leaf| !self.tree.contains_leaf(*leaf))?;
        self.free_leaf_hint = leaf;
        let change =
            self.tree.plan_member_join(leaf, &mut PregeneratedEntropy::new(entropy)?).ok()?;
        self.tree.apply(&change).ok()?;
        Some(leaf)
    }

    /// Replaces the leaf key of a member that re-registers. The new key comes from `entropy`. The
    /// keys of the ancestor nodes are kept, because the member already knows them.
    pub(crate) fn replace_leaf_key(&mut self, leaf: u32, entropy: &SecretBytes) -> Option<()> {
        let position = TreePosition::from_leaf_index(leaf);
        if !self.tree.contains_leaf(leaf) {
            return None;
        }
        let key_id = self.tree.next_key_id();
        let mut key = vec![0; LKH_KEY_LENGTH];
        PregeneratedEntropy::new(entropy)?.fill(&mut key);
        let change = TreeChange {
            expected_next_key_id: key_id,
            next_key_id: key_id.checked_add(1)?,
            removed: vec![position],
            created: vec![TreeNode { position, key_id, key: gikev2::Secret::new(key) }],
        };
        self.tree.apply(&change).ok()
    }

    /// Applies an update to the key tree.
    pub(crate) fn apply(&mut self, update: &TreeUpdate) -> Result<(), KeyTreeError> {
        self.tree.apply(&update.to_tree_change())?;
        self.free_leaf_hint = update.removed_leaves().fold(self.free_leaf_hint, u32::min);
        Ok(())
    }
}

impl Clone for GroupKeyTree {
    fn clone(&self) -> Self {
        Self {
            tree: self.try_clone_tree().expect("an exported tree can be imported"),
            free_leaf_hint: self.free_leaf_hint,
        }
    }
}

impl std::fmt::Debug for GroupKeyTree {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "GroupKeyTree({} leaves)", self.tree.occupied_leaves().count())
    }
}

impl PartialEq for GroupKeyTree {
    fn eq(&self, other: &Self) -> bool {
        self.tree.next_key_id() == other.tree.next_key_id()
            && self.tree.export_nodes().eq(other.tree.export_nodes())
    }
}

impl Serialize for GroupKeyTree {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let nodes: Vec<_> = self
            .tree
            .export_nodes()
            .map(|(position, key_id, key)| StoredNode {
                level: position.level,
                index: position.index,
                key_id,
                key: SecretBytes::from(key),
            })
            .collect();
        (self.tree.next_key_id(), nodes).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for GroupKeyTree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (next_key_id, nodes) = <(u32, Vec<StoredNode>)>::deserialize(deserializer)?;
        KeyTree::from_nodes(nodes.iter().map(StoredNode::to_node), next_key_id)
            .map(|tree| Self { tree, free_leaf_hint: 0 })
            .map_err(serde::de::Error::custom)
    }
}

/// An entropy source that yields the random bytes stored in a `Register` Raft command. There are
/// always enough bytes for one registration.
struct PregeneratedEntropy<'a>(&'a [u8]);

impl<'a> PregeneratedEntropy<'a> {
    fn new(bytes: &'a SecretBytes) -> Option<Self> {
        (bytes.as_bytes().len() == REGISTRATION_ENTROPY_LEN).then_some(Self(bytes.as_bytes()))
    }
}

impl Entropy for PregeneratedEntropy<'_> {
    fn fill(&mut self, out: &mut [u8]) {
        let (taken, rest) = self.0.split_at(out.len());
        out.copy_from_slice(taken);
        self.0 = rest;
    }
}
