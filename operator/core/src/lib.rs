//! The operator's decisions, without any I/O.
//!
//! [`cluster`] has the index of everything that the operator watches, and the decisions that follow
//! from it. They build on the other modules: [`resources`] validates what users write.
//! [`key_server`] and [`pods`] derive what runs. [`feed`] keeps the members up to date,
//! [`migration`] switches them on and off, [`traffic`] reports the result, and [`health`] lists
//! what is wrong.

// Forbid I/O and clock access in this crate. `clippy.toml` lists the disallowed APIs.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]

pub mod cluster;
pub mod der;
pub mod feed;
pub mod health;
pub mod key_server;
pub mod link;
pub mod member_status;
pub mod migration;
pub mod objects;
pub mod pods;
pub mod rbac;
pub mod resources;
pub mod traffic;
pub mod workload;
