//! The member's rtnetlink client.
//!
//! All rules and routes created here carry our routing protocol number. The number distinguishes
//! them from third-party entries and identifies them after a crash.

pub mod host;
mod links;
mod next_hops;
mod routing;
mod traffic_control;

use std::net::IpAddr;

use futures::{Stream, TryStreamExt};
use libc::{EACCES, EAFNOSUPPORT, EPERM};
use rtnetlink::Handle;
use rtnetlink::packet_route::route::{RouteAddress, RouteProtocol};

use super::NetworkError;

/// Routing protocol number of the member's rules and routes (`ip route show proto 179`).
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(179);

/// Index of the loopback interface in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

pub(super) struct RtnetlinkClient {
    handle: Handle,
}

impl RtnetlinkClient {
    pub(super) fn open() -> Result<Self, NetworkError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetworkError::Open)?;
        tokio::spawn(connection);
        Ok(Self { handle })
    }
}

async fn collect_netlink_dump<T>(
    items: impl Stream<Item = Result<T, rtnetlink::Error>>,
    action: &str,
) -> Result<Vec<T>, NetworkError> {
    match items.try_collect().await {
        Ok(items) => Ok(items),
        // Treat an unsupported address family as having no rules or routes.
        Err(error) if extract_errno(&error) == Some(EAFNOSUPPORT) => Ok(Vec::new()),
        Err(error) => Err(to_network_error(action.to_owned(), &error)),
    }
}

fn extract_errno(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(message.raw_code().abs()),
        _ => None,
    }
}

fn to_network_error(action: String, error: &rtnetlink::Error) -> NetworkError {
    let cause = match extract_errno(error) {
        Some(EPERM | EACCES) => return NetworkError::Forbidden { action },
        Some(code) => std::io::Error::from_raw_os_error(code).to_string(),
        None => error.to_string(),
    };
    NetworkError::Rejected { action, cause }
}

fn to_ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(address) => Some(address.into()),
        RouteAddress::Inet6(address) => Some(address.into()),
        _ => None,
    }
}

/// Converts a netlink result, treating the errno values in `ignored` as success.
fn check_netlink_result(
    result: Result<(), rtnetlink::Error>,
    ignored: &[i32],
    action: impl FnOnce() -> String,
) -> Result<(), NetworkError> {
    match result {
        Ok(()) => Ok(()),
        Err(error) if extract_errno(&error).is_some_and(|code| ignored.contains(&code)) => Ok(()),
        Err(error) => Err(to_network_error(action(), &error)),
    }
}
