//! The lab: real key servers and members on one machine, each in a network namespace.
//!
//! A lab is defined by the same resources that users apply to Kubernetes. Everything it creates is
//! named after the lab, so [`down::down`] can clean up even after a crash.

pub mod address;
pub mod error;
pub mod manifests;
pub mod name;
pub mod plan;
pub mod resources;
pub mod site;

#[cfg(target_os = "linux")]
mod running;
#[cfg(target_os = "linux")]
pub use running::*;
