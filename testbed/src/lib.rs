//! A local test lab: real key servers and members on one machine, each in its own network
//! namespace.
//!
//! A lab is defined by the same manifests that users apply to Kubernetes. The lab's directory and
//! network namespaces are named after the lab, so [`down::tear_down`] can clean up even after a
//! crash.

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
