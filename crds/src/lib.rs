//! The language of getvpn: everything that one program says to another, and that users write for
//! them. Types, defaults and checks; each exists once, here.
//!
//! | who says it | to whom | where |
//! |---|---|---|
//! | users | the operator | [`v1alpha1`], the custom resources of `getvpn.dev` |
//! | operator, administrators | key servers | [`policy`], [`admin`], [`key_server_config`] |
//! | operator, administrators | members | [`member_config`], [`services`] |
//! | members in pods | the operator | [`enrolment`] and [`feed`], at the places of [`pod`] |
//! | webhook, agents of nodes | one another | [`node_member`] |
//! | members | `kubectl getvpn`, administrators | [`member_report`] |
//! | members elsewhere | the operator | [`signer`] |
//!
//! The types do no input or output, so pure crates use them. The resources are behind the feature
//! `resources`, and the client of the admin API behind `client`. Resource types decide everything
//! that is said of resources: [`generate()`] turns them into manifests for the API server,
//! [`check`] applies the same schema and the same CEL rules without one, [`load()`] reads files
//! through these checks, and [`reference_markdown()`] turns the field documentation into a page.

#![warn(missing_docs)]
// The schema derive macro copies each type, including its `pub`, into a function body.
#![allow(unreachable_pub)]

pub mod admin;
pub mod enrolment;
pub mod feed;
pub mod identity;
pub mod key_server_config;
pub mod member_config;
pub mod member_report;
pub mod node_member;
pub mod pod;
pub mod policy;
pub mod services;
pub mod signer;

#[cfg(feature = "resources")]
pub mod api_status;
#[cfg(feature = "resources")]
pub mod check;
#[cfg(feature = "resources")]
mod generate;
#[cfg(feature = "resources")]
mod kind;
#[cfg(feature = "resources")]
pub mod load;
#[cfg(feature = "resources")]
mod reference;
#[cfg(feature = "resources")]
pub mod v1alpha1;

#[cfg(feature = "resources")]
pub use generate::{generate, manifest};
#[cfg(feature = "resources")]
pub use kind::Kind;
#[cfg(feature = "resources")]
pub use load::{LoadErrors, Manifests, load};
#[cfg(feature = "resources")]
pub use reference::reference_markdown;

/// API group of all kinds; also the prefix of our labels, annotations and finalizers.
pub const GROUP: &str = "getvpn.dev";

/// API version of all custom resources.
pub const VERSION: &str = "v1alpha1";

/// Returns whether `value` equals its type's default. Used with `skip_serializing_if`.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(feature = "resources")]
#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `api_status`")]
pub mod answer {
    pub use crate::api_status::*;
}
