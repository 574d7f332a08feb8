//! In-memory state that controllers and endpoints read: watched objects, validation results and
//! reports.

pub mod cluster_cache;
pub mod fetch;
pub mod member_lists;
pub mod outsiders;
pub mod plugin_policies;
pub mod reports;
pub(crate) mod sharing;
mod trim;
pub mod unwatched_pods;
pub mod validation_cache;
