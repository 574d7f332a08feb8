//! IP addressing in the lab. Every node has its own subnet, connected to the core router. The
//! router is `.1` in each subnet.
//!
//! Key server `i` has `172.20.i.2/24` and `fd00:20:i::2/64`. Member `n` has `10.1.n.2/24` and
//! `fd00:1:n::2/64`.
//!
//! Each IPv4 /16 holds 250 members. Members 251 to 500 use `10.2.0.0/16`, and so on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Number of member subnets per IPv4 /16.
const MEMBER_SUBNETS_PER_SLASH_16: u16 = 250;

/// Maximum number of key servers per lab.
pub const MAX_KEY_SERVERS: u16 = 32;

/// Maximum number of members per lab.
pub const MAX_MEMBERS: u16 = 1000;

/// The IPv4 and IPv6 addresses of a node and of its default gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeAddresses {
    /// The node's IPv4 address, in a /24.
    pub ipv4: Ipv4Addr,
    /// The core router's IPv4 address on the node's subnet.
    pub gateway_ipv4: Ipv4Addr,
    /// The node's IPv6 address, in a /64.
    pub ipv6: Ipv6Addr,
    /// The core router's IPv6 address on the node's subnet.
    pub gateway_ipv6: Ipv6Addr,
}

impl NodeAddresses {
    /// Returns the addresses of the key server with this 0-based index.
    pub fn for_key_server(index: u16) -> Self {
        Self::from_subnet_prefixes([172, 20, low_byte(index)], [0xfd00, 0x20, index])
    }

    /// Returns the addresses of the member with this 1-based number.
    pub fn for_member(number: u16) -> Self {
        let position = number.saturating_sub(1);
        let block = low_byte(1 + position / MEMBER_SUBNETS_PER_SLASH_16);
        let network = low_byte(1 + position % MEMBER_SUBNETS_PER_SLASH_16);
        Self::from_subnet_prefixes([10, block, network], [0xfd00, 0x1, number])
    }

    /// Returns the node's IPv4 and IPv6 addresses.
    pub fn ips(&self) -> [IpAddr; 2] {
        [self.ipv4.into(), self.ipv6.into()]
    }

    fn from_subnet_prefixes(v4: [u8; 3], v6: [u16; 3]) -> Self {
        let ipv4 = |host| Ipv4Addr::new(v4[0], v4[1], v4[2], host);
        let ipv6 = |host| Ipv6Addr::new(v6[0], v6[1], v6[2], 0, 0, 0, 0, host);
        Self { ipv4: ipv4(2), gateway_ipv4: ipv4(1), ipv6: ipv6(2), gateway_ipv6: ipv6(1) }
    }
}

/// Returns the low byte of `value`, for use in an IPv4 address. The lab's node limits keep `value`
/// below 256.
fn low_byte(value: u16) -> u8 {
    value.to_be_bytes()[1]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_first_nodes_have_the_documented_addresses() {
        let key_server = NodeAddresses::for_key_server(0);
        assert_eq!(key_server.ipv4, Ipv4Addr::new(172, 20, 0, 2));
        let member = NodeAddresses::for_member(1);
        assert_eq!(member.ipv4, Ipv4Addr::new(10, 1, 1, 2));
        assert_eq!(member.gateway_ipv4, Ipv4Addr::new(10, 1, 1, 1));
        assert_eq!(member.ipv6, "fd00:1:1::2".parse::<Ipv6Addr>().expect("address"));
    }

    #[test]
    fn no_two_nodes_share_an_address() {
        let key_servers = (0..MAX_KEY_SERVERS).map(NodeAddresses::for_key_server);
        let members = (1..=MAX_MEMBERS).map(NodeAddresses::for_member);
        let all: Vec<_> = key_servers.chain(members).collect();
        let ipv4: BTreeSet<_> = all.iter().map(|node| node.ipv4).collect();
        let ipv6: BTreeSet<_> = all.iter().map(|node| node.ipv6).collect();
        assert_eq!(ipv4.len(), all.len());
        assert_eq!(ipv6.len(), all.len());
    }
}
