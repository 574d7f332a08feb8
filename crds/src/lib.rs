//! Shared types of getvpn: custom resources, configuration files and API messages, with their
//! defaults and validation.
//!
//! | producer | consumer | module |
//! |---|---|---|
//! | users | the operator | [`v1alpha1`] (the `getvpn.dev` custom resources) |
//! | operator, administrators | key servers | [`policy`], [`admin`], [`key_server_config`] |
//! | operator, administrators | members | [`member_config`], [`services`] |
//! | members in pods | the operator | [`enrolment`], [`feed`], [`plaintext`], [`pod`] (file paths) |
//! | webhook, node agents | webhook, node agents | [`node_member`] |
//! | members | `kubectl getvpn`, administrators | [`member_report`] |
//! | other members | the operator | [`host`], [`signer`] |
//!
//! The types perform no I/O, so sans-I/O crates can use them. The `resources` feature enables the
//! custom resources. The `client` feature enables the admin API client.
//!
//! The resource types are the single source of truth:
//!
//! * [`generate()`] generates the CRD manifests.
//! * [`check`] applies the schema and CEL rules offline.
//! * [`load()`] reads and validates manifest files.
//! * [`reference_markdown()`] generates the API reference.
//!
//! # Building values
//!
//! Build structs with their constructors. New versions add fields, so a struct literal that lists
//! all fields stops compiling. Start from `new`, or from `Default::default()` if no field is
//! required:
//!
//! ```
//! # #[cfg(feature = "resources")] {
//! use crds::v1alpha1::{GroupMemberSpec, GroupRef, PodSelector};
//!
//! let spec = GroupMemberSpec {
//!     pod_selector: Some(PodSelector {
//!         match_labels: [("app".to_owned(), "web".to_owned())].into(),
//!         ..Default::default()
//!     }),
//!     ..GroupMemberSpec::new(GroupRef::new("cluster"))
//! };
//!
//! let json = r#"{"groupRef": {"name": "cluster"}, "podSelector": {"matchLabels": {"app": "web"}}}"#;
//! assert_eq!(spec, serde_json::from_str(json).unwrap());
//! # }
//! ```

#![warn(missing_docs)]
// Allow `unreachable_pub`. The schema derive macro triggers it by copying each `pub` type into a
// function body.
#![allow(unreachable_pub)]

#[macro_use(constructors)]
extern crate crds_base;

pub mod admin;
pub mod announcements;
pub mod enrolment;
pub mod feed;
pub mod host;
pub mod key_server_config;
pub mod link;
pub mod member_config;
pub mod member_report;
pub mod node_member;
pub mod pair_keys;
pub mod plaintext;
pub mod pod;
pub mod services;
pub mod signer;
pub mod text;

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

#[doc(inline)]
pub use crds_base::{identity, policy};
#[cfg(feature = "resources")]
pub use generate::{generate, manifest};
#[cfg(feature = "resources")]
pub use kind::Kind;
#[cfg(feature = "resources")]
pub use load::{LoadErrors, Manifests, load};
#[cfg(feature = "resources")]
pub use reference::reference_markdown;

/// API group of the custom resources. Also used as the prefix of getvpn's labels, annotations and
/// finalizers.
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
