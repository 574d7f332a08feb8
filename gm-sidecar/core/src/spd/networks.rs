//! Ranges of addresses as routes, firewall rules and people name them: by networks.

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};

use super::AddressRange;
use crate::ip::Family;

/// Between an [`AddressRange`] and networks, which its own crate does not know.
pub trait Networks {
    fn any(family: Family) -> Self;
    fn network(network: IpNet) -> Self;
    /// The fewest networks that make up exactly this range, in order.
    fn networks(&self) -> Vec<IpNet>;
    /// `any`, an address, a network, or the first and the last address.
    fn text(&self) -> String;
}

impl Networks for AddressRange {
    fn any(family: Family) -> Self {
        match family {
            Family::V4 => Self::ANY_V4,
            Family::V6 => Self::ANY_V6,
        }
    }

    fn network(network: IpNet) -> Self {
        match network {
            IpNet::V4(network) => Self::V4(network.network(), network.broadcast()),
            IpNet::V6(network) => Self::V6(network.network(), network.broadcast()),
        }
    }

    fn networks(&self) -> Vec<IpNet> {
        match *self {
            Self::V4(first, last) => Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect(),
            Self::V6(first, last) => Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect(),
        }
    }

    fn text(&self) -> String {
        match self.networks().as_slice() {
            _ if self.is_any() => "any".to_owned(),
            [single] if self.start() == self.end() => single.addr().to_string(),
            [network] => network.to_string(),
            _ => format!("{}-{}", self.start(), self.end()),
        }
    }
}
