//! Formatting of Kubernetes API server errors for display.

use kube::core::Status;

/// Returns the status message, falling back to the reason and then to the HTTP code.
#[must_use]
pub fn error_message(status: &Status) -> String {
    if !status.message.is_empty() {
        return status.message.clone();
    }
    if status.reason.is_empty() { format!("code {}", status.code) } else { status.reason.clone() }
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `error_message`")]
pub fn words(status: &Status) -> String {
    error_message(status)
}
