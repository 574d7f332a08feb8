//! In-memory state that controllers and endpoints read.

pub mod cluster_cache;
pub mod fetch;
pub mod member_lists;
pub mod plugin_policies;
pub mod shared_index;
