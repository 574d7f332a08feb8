//! TCP listener and connection limits of the admin API.

use std::net::SocketAddr;
use std::time::Duration;

use runtime::https::{Endpoint, LONGEST_PAUSE};
use tokio::net::TcpListener;

/// Connection limits of the admin API. They can be low because requests are short and the wait for
/// a Raft commit is bounded.
pub const ENDPOINT: Endpoint = Endpoint {
    name: "admin",
    most_connections: 64,
    longest_pause: LONGEST_PAUSE,
    longest_connection: Duration::from_secs(60),
};

/// Failure to bind the admin API listener.
#[derive(Debug, thiserror::Error)]
#[error("admin.listen {address}: {cause}; the address is in use or does not belong to this host")]
pub struct AdminError {
    address: SocketAddr,
    cause: String,
}

/// Listens on `address`.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, AdminError> {
    TcpListener::bind(address)
        .await
        .map_err(|error| AdminError {
            address,
            cause: error.to_string(),
        })
}
