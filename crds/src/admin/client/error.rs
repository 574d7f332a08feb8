//! Errors of the admin API client.

use crate::admin::error::ErrorBody;

/// An error from an admin API request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No address was given.
    #[error("no key server admin address is configured")]
    NoAddress,
    /// The address is not `host:port`.
    #[error("admin address {address:?} is not in host:port format")]
    Address {
        /// The malformed address.
        address: String,
    },
    /// TCP connection failed.
    #[error("cannot connect to {address}")]
    Connect {
        /// The key server's admin address.
        address: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The TLS handshake failed. The client or server certificate was rejected, or the server does
    /// not use TLS.
    #[error("TLS handshake with {address} failed")]
    Tls {
        /// The key server's admin address.
        address: String,
        /// The underlying TLS or I/O error.
        source: std::io::Error,
    },
    /// HTTP exchange failed.
    #[error("HTTP exchange with {address} failed")]
    Http {
        /// The key server's admin address.
        address: String,
        /// The underlying HTTP error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request timed out. It may still take effect.
    #[error("no response from {address} within {seconds} s")]
    TimedOut {
        /// The key server's admin address.
        address: String,
        /// The timeout that elapsed.
        seconds: u64,
    },
    /// The key server rejected the request.
    #[error("{}", body.message)]
    Refused {
        /// HTTP status.
        status: u16,
        /// The body of the error response.
        body: ErrorBody,
    },
    /// The response body is not the JSON expected for this endpoint.
    #[error("cannot parse the response from {address} (status {status})")]
    Answer {
        /// The key server's admin address.
        address: String,
        /// HTTP status.
        status: u16,
        /// The underlying JSON error.
        source: serde_json::Error,
    },
}
