//! Converts custom resources into a validated group policy, without any I/O.
//!
//! [`namespace::validate_resources`] runs the cross-object checks that admission rules cannot express, and
//! accepts or rejects each object. [`group::validate_with_associations`] does the same for one group and the
//! SecurityAssociations that reference it. [`policy::build`] converts the accepted objects into the
//! policy for the key servers. [`member_configuration`] converts a GroupMember into a member's
//! configuration. [`injection`] injects the member into a pod.

// Forbid I/O and clock access in this crate. `clippy.toml` lists the disallowed APIs.
#![cfg_attr(
    not(test),
    forbid(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        clippy::disallowed_types
    )
)]

pub mod admissions;
pub mod association;
pub mod bypass_pods;
pub mod conditions;
pub mod decode;
pub mod edges;
pub mod events;
pub mod explain;
pub mod exposure;
pub mod feed;
pub mod fingerprint;
pub mod flow;
pub mod group;
pub mod group_member;
pub mod group_sharing;
pub mod host;
pub mod ignored_fields;
pub mod injection;
pub mod key_server;
pub mod labels;
pub mod list_utils;
pub mod member;
pub mod member_configuration;
pub mod migration;
pub mod names;
pub mod namespace;
pub mod namespace_protection;
pub mod network_policies;
pub mod node_context;
pub mod opt_out;
pub mod plugin_policies;
pub mod pod_selection;
pub mod policy;
pub mod rbac;
mod rejection;
pub mod rule_expansion;
pub mod services;
pub mod trace_export;
pub mod versions;
mod warnings;
