//! What every getvpn process has: clock, entropy, version, TLS, and the readers of files that people write; for services
//! logging, traces, health, metrics endpoint, shutdown and process hardening, too.
//!
//! The pure crates take time and randomness as arguments; this crate is the one place that reads
//! them from the operating system.

pub mod clock;
pub mod entropy;
pub mod exit;
pub mod patience;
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

/// An error and its causes in one line, each of them once.
pub fn causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let words = cause.to_string();
        if !text.contains(&words) {
            text = format!("{text}: {words}");
        }
    }
    text
}

/// Locks `mutex`, also after a panic of its holder, which must not take other work with it.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
