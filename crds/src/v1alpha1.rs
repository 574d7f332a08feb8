//! Version `v1alpha1` of the custom resources.
//!
//! CEL rules in the schema enforce the constraints on a single object. The `cel_rules` tests check
//! each rule with a valid and an invalid object. `operator-core` enforces the constraints that span
//! several objects.

mod common_fields;
mod condition;
mod edges;
mod enforcement;
mod exposure;
mod group;
mod group_member;
mod health;
mod host;
mod leaving;
mod link;
mod migration;
mod pod_flow;
mod security_association;

pub use common_fields::{
    Cidr, GroupRef, LogLevel, Ordinal, PortRange, Resources, SecretRef, StringMap,
};
pub use condition::{MAX_CONDITION_MESSAGE_LEN, NEVER_OBSERVED};
pub use edges::*;
pub use enforcement::*;
pub use exposure::*;
pub use group::*;
pub use group_member::*;
pub use health::*;
pub use host::*;
pub use leaving::*;
pub use link::*;
pub use migration::*;
pub use pod_flow::*;
pub use security_association::*;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `MAX_CONDITION_MESSAGE_LEN`")]
pub const LONGEST_MESSAGE: usize = MAX_CONDITION_MESSAGE_LEN;
