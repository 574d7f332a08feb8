//! Runtime support for all getvpn binaries: clock, entropy, version, TLS, and parsers for
//! user-written files. Services also get logging, tracing, health checks, metrics, shutdown and
//! process hardening.
//!
//! Only this crate reads time and randomness from the operating system. The sans-I/O crates take
//! both as arguments.

pub mod api_timeout;
pub mod clock;
pub mod entropy;
pub mod exit;
pub mod happy_eyeballs;
pub mod http_client;
pub mod pem;
#[cfg(target_os = "linux")]
mod service;
pub mod standard_output;
pub mod text;
pub mod tls;
pub mod version;
pub mod yaml;

#[cfg(target_os = "linux")]
pub use service::*;

/// Formats an error and its sources on one line, skipping sources whose text is already included.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let message = cause.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
    }
    text
}

/// Locks `mutex`, ignoring poisoning, so that a panic in one task does not spread to other tasks.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
