//! Validates the custom resources, and derives their policy and status.
//!
//! [`namespace::validate_resources`] runs the cross-object checks that admission rules cannot
//! express. [`policy::build`] converts the accepted objects into the policy for the key servers.

pub mod association;
pub mod deletion;
pub mod filtering;
pub mod flow;
pub mod group;
pub mod group_member;
pub mod group_sharing;
pub mod host;
pub mod ignored_fields;
pub mod namespace;
pub mod opt_out;
pub mod pod_selection;
pub mod policy;
pub(crate) mod rejection;
pub mod rule_expansion;
pub mod strictness;
mod warnings;
