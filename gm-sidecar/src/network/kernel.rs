//! The member's rtnetlink client.
//!
//! All rules and routes created here carry our routing protocol number. The number distinguishes
//! them from third-party entries and identifies them after a crash.

mod host;
mod links;
mod next_hops;
mod routing;

use std::net::IpAddr;

use futures::{Stream, TryStreamExt};
use libc::{EACCES, EAFNOSUPPORT, EPERM};
use rtnetlink::Handle;
use rtnetlink::packet_route::route::{RouteAddress, RouteProtocol};

use super::NetworkError;

/// Routing protocol number of the member's rules and routes (`ip route show proto 179`).
const PROTOCOL: RouteProtocol = RouteProtocol::Other(179);

/// Index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;

pub(super) struct Kernel {
    handle: Handle,
}

impl Kernel {
    pub(super) fn open() -> Result<Self, NetworkError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetworkError::Open)?;
        tokio::spawn(connection);
        Ok(Self { handle })
    }
}

async fn collect<T>(
    items: impl Stream<Item = Result<T, rtnetlink::Error>>,
    action: &str,
) -> Result<Vec<T>, NetworkError> {
    match items.try_collect().await {
        Ok(items) => Ok(items),
        // Treat an unsupported address family as having no rules or routes.
        Err(error) if number(&error) == Some(EAFNOSUPPORT) => Ok(Vec::new()),
        Err(error) => Err(refused(action.to_owned(), &error)),
    }
}

fn number(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(message.raw_code().abs()),
        _ => None,
    }
}

fn refused(action: String, error: &rtnetlink::Error) -> NetworkError {
    let cause = match number(error) {
        Some(EPERM | EACCES) => return NetworkError::Forbidden { action },
        Some(code) => std::io::Error::from_raw_os_error(code).to_string(),
        None => error.to_string(),
    };
    NetworkError::Refused { action, cause }
}

fn ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(address) => Some(address.into()),
        RouteAddress::Inet6(address) => Some(address.into()),
        _ => None,
    }
}

/// Converts a netlink result, treating the errno values in `ignored` as success.
fn settle(
    result: Result<(), rtnetlink::Error>,
    harmless: &[i32],
    action: impl FnOnce() -> String,
) -> Result<(), NetworkError> {
    match result {
        Ok(()) => Ok(()),
        Err(error) if number(&error).is_some_and(|code| harmless.contains(&code)) => Ok(()),
        Err(error) => Err(refused(action(), &error)),
    }
}
