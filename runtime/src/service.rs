//! Support for long-running services. Linux only.

pub mod connection_limiter;
pub mod file_watcher;
pub mod hardening;
pub mod health;
mod http;
pub mod https;
pub mod json_lines;
pub mod key_file;
pub mod log_limiter;
pub mod logging;
pub mod memory;
pub mod message;
pub mod metrics_format;
pub mod observability;
pub mod shutdown;
pub mod suspend_detection;
pub mod systemd_notify;
pub mod traces;
pub mod unix_http;
pub mod vm_generation;

// Re-exported for `log_event!`, so that its callers need no direct dependency on `tracing`.
#[doc(hidden)]
pub use tracing;
