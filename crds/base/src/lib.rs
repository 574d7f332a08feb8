//! The types that a key server's core needs: the group policy, identities and the admin API.
//!
//! Use them through the crate `crds`, which exports them all. They are a crate of their own so that
//! a change to a custom resource does not rebuild that core.

#![warn(missing_docs)]
// The schema derive macro copies each `pub` type into a function body.
#![allow(unreachable_pub)]

#[macro_use]
mod constructors;

pub mod admin;
pub mod identity;
pub mod policy;
