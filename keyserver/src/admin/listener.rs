//! TCP listener and connection limits of the admin API.

use std::net::SocketAddr;
use std::time::Duration;

use runtime::https::{DEFAULT_IDLE_TIMEOUT, EndpointLimits};
use tokio::net::TcpListener;

/// Connection limits of the admin API. Low limits suffice, because requests are short and waits for
/// Raft commits time out.
pub const CONNECTION_LIMITS: EndpointLimits = EndpointLimits {
    name: "admin",
    max_connections: 64,
    idle_timeout: DEFAULT_IDLE_TIMEOUT,
    max_connection_age: Duration::from_secs(60),
};

/// Failure to bind the admin API listener.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot bind admin.listen {address}: {cause}; the address is in use or does not belong to this host"
)]
pub struct AdminBindError {
    address: SocketAddr,
    cause: String,
}

/// Listens on `address`.
pub async fn bind_listener(address: SocketAddr) -> Result<TcpListener, AdminBindError> {
    TcpListener::bind(address)
        .await
        .map_err(|error| AdminBindError { address, cause: error.to_string() })
}
