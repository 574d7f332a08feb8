//! A local test lab that runs real key servers and members on one machine. Each process has its own
//! network namespace.
//!
//! A lab uses the same manifests as Kubernetes. Its directory and network namespaces carry the
//! lab's name, so [`down::tear_down`] can find them even after a crash.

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
