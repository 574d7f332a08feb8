//! Custom resources to validated group policy, pure.
//!
//! [`namespace::validate`] judges all objects together, which no admission rule can, and says of each whether it is
//! accepted; [`group::validate`] does so for one group and the SecurityAssociations that name it. [`policy::build`] turns
//! what was accepted into the policy that the key servers take. [`member_configuration`] turns a GroupMember into what a
//! member needs to know; [`injection`] puts the member into a pod.

pub mod association;
pub mod bypass_pods;
pub mod conditions;
pub mod events;
pub mod expand;
pub mod explain;
pub mod exposure;
pub mod feed;
pub mod fingerprint;
pub mod flow;
pub mod group;
pub mod group_member;
pub mod injection;
pub mod key_server;
pub mod labels;
pub mod lists;
pub mod member;
pub mod member_configuration;
pub mod migration;
pub mod names;
pub mod namespace;
pub mod network_policies;
pub mod node_context;
pub mod policy;
pub mod protection;
pub mod rbac;
mod rejection;
pub mod selection;
pub mod services;
pub mod sharing;
pub mod traces;
pub mod versions;
mod warnings;
