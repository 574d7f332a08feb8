//! Node positions in the key tree and their parent-child relationships.

/// Maximum number of children per node.
pub const TREE_DEGREE: u32 = 4;

/// Number of levels below the root, which is also the level of the leaves.
pub const TREE_DEPTH: u8 = 7;

/// Number of leaves in a full tree. This is the maximum number of members in an LKH group.
pub const MAX_LEAVES: u32 = TREE_DEGREE.pow(TREE_DEPTH as u32);

/// The position of a node in the key tree. Level 1 is directly below the root. The children of
/// node *i* have indexes 4*i* to 4*i* + 3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TreePosition {
    /// The node's level, from 1 to [`TREE_DEPTH`].
    pub level: u8,
    /// The node's zero-based index within its level.
    pub index: u32,
}

impl TreePosition {
    /// Returns the position of leaf number `leaf`.
    pub fn from_leaf_index(leaf: u32) -> Self {
        Self { level: TREE_DEPTH, index: leaf }
    }

    pub(super) fn parent(self) -> Option<Self> {
        (self.level > 1).then(|| Self { level: self.level - 1, index: self.index / TREE_DEGREE })
    }

    pub(super) fn children(self) -> impl Iterator<Item = Self> {
        let level = self.level + 1;
        (0..TREE_DEGREE).map(move |child| Self { level, index: self.index * TREE_DEGREE + child })
    }

    /// Returns this position followed by its ancestors, excluding the root.
    pub(super) fn path_to_root(self) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(self), |position| position.parent())
    }

    pub(super) fn is_valid(self) -> bool {
        (1..=TREE_DEPTH).contains(&self.level)
            && self.index < TREE_DEGREE.pow(u32::from(self.level))
    }
}
