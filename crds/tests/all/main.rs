//! Tests of manifest loading and of the CRD schemas.

mod examples;
mod load;
mod ranges;
mod schema;
#[path = "../support/mod.rs"]
mod support;
