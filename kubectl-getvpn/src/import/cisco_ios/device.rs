//! What was read of one configuration.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use super::entry::Entry;
use super::service::Service;

#[derive(Clone, Debug, Default)]
pub(super) struct Device {
    /// Number of its source among the notes.
    pub(super) source: usize,
    pub(super) hostname: Option<String>,
    /// `crypto gdoi group`.
    pub(super) groups: Vec<Group>,
    /// Access lists by name or number.
    pub(super) access_lists: BTreeMap<String, AccessList>,
    /// `object-group network`.
    pub(super) object_groups: BTreeMap<String, ObjectGroup<IpNet>>,
    /// `object-group service`.
    pub(super) service_groups: BTreeMap<String, ObjectGroup<Service>>,
    /// `crypto ipsec transform-set`.
    pub(super) transform_sets: BTreeMap<String, TransformSet>,
    /// `crypto ipsec profile`.
    pub(super) ipsec_profiles: BTreeMap<String, IpsecProfile>,
    /// `crypto identity`: the attributes of each `dn`, or the name of `fqdn`.
    pub(super) identities: BTreeMap<String, CryptoIdentity>,
    pub(super) ike: Ike,
    /// Entries of crypto maps that join a group.
    pub(super) crypto_maps: Vec<CryptoMap>,
    /// `crypto map NAME gdoi fail-close`.
    pub(super) fail_close: BTreeMap<String, FailClose>,
    /// `crypto map NAME local-address INTERFACE`.
    pub(super) local_addresses: BTreeMap<String, String>,
    /// Interfaces with a crypto map.
    pub(super) interfaces: Vec<Interface>,
    /// Interfaces without one.
    pub(super) other_interfaces: Vec<Interface>,
    /// `crypto ipsec security-association lifetime`.
    pub(super) lifetimes: Lifetimes,
    /// `crypto ipsec security-association replay disable`.
    pub(super) replay_disabled: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct AccessList {
    /// Entries that could be read, in order.
    pub(super) entries: Vec<Entry>,
    /// Entries that could not be read: line, whether they permit, and what is wrong.
    pub(super) unread: Vec<(usize, bool, String)>,
}

/// An object group of networks or of services.
#[derive(Clone, Debug, Default)]
pub(super) struct ObjectGroup<T> {
    pub(super) items: Vec<T>,
    pub(super) groups: Vec<String>,
    /// Lines that could not be read, and what is wrong.
    pub(super) unread: Vec<(usize, String)>,
}

#[derive(Clone, Debug)]
pub(super) struct TransformSet {
    pub(super) line: usize,
    /// Its transforms as written, such as `esp-aes 256 esp-sha-hmac`.
    pub(super) transforms: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct IpsecProfile {
    pub(super) line: usize,
    /// Name of its transform set.
    pub(super) transform_set: Option<String>,
    pub(super) lifetimes: Lifetimes,
}

/// Lifetimes of traffic keys as far as they are set, each with its line.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lifetimes {
    pub(super) seconds: Option<(usize, i64)>,
    /// `None` for `disable`.
    pub(super) kilobytes: Option<(usize, Option<i64>)>,
}

/// A `crypto identity`.
#[derive(Clone, Debug, Default)]
pub(super) struct CryptoIdentity {
    /// Attributes of the subject, such as `ou=BRANCHES`.
    pub(super) attributes: Vec<String>,
    pub(super) domain: Option<String>,
}

/// IKE: policies, keys and identity.
#[derive(Clone, Debug, Default)]
pub(super) struct Ike {
    /// Policies and proposals, the best first.
    pub(super) policies: Vec<IkePolicy>,
    /// `crypto ikev2 profile`: whether members prove themselves by a pre-shared key.
    pub(super) profiles: BTreeMap<String, bool>,
    /// Lines with a pre-shared key.
    pub(super) pre_shared_keys: Vec<usize>,
    /// Peers that have a `crypto isakmp key` for their address alone.
    pub(super) peers: Vec<Ipv4Addr>,
    /// `crypto isakmp identity`: the word.
    pub(super) identity: Option<String>,
    /// `crypto isakmp keepalive`.
    pub(super) keepalive: Option<Keepalive>,
}

/// `crypto isakmp policy` or `crypto ikev2 proposal`.
#[derive(Clone, Debug, Default)]
pub(super) struct IkePolicy {
    pub(super) line: usize,
    /// Its number; the lowest is tried first.
    pub(super) number: u32,
    pub(super) encryption: Option<String>,
    /// Hash or pseudorandom function as written.
    pub(super) hash: Option<String>,
    /// Whether peers prove themselves by a pre-shared key; `None` for what does not say.
    pub(super) pre_shared: Option<bool>,
    pub(super) group: Option<u32>,
    /// Lifetime in seconds.
    pub(super) lifetime: Option<i64>,
}

/// `crypto isakmp keepalive`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keepalive {
    pub(super) line: usize,
    /// Seconds between questions.
    pub(super) seconds: i64,
    /// Seconds between repetitions.
    pub(super) retry: Option<i64>,
    /// Ask always, not only in doubt.
    pub(super) periodic: bool,
}

/// `crypto gdoi group`.
#[derive(Clone, Debug, Default)]
pub(super) struct Group {
    pub(super) line: usize,
    pub(super) name: String,
    /// The command that opens it.
    pub(super) command: String,
    /// Commands of a member that name its key servers, or limit its protocol and algorithms.
    pub(super) ties: Vec<String>,
    pub(super) identity: Option<GroupIdentity>,
    /// `server local`: this router is a key server.
    pub(super) server: Option<Server>,
    /// `server address`: the key servers of a member, in order.
    pub(super) key_servers: Vec<(usize, IpAddr)>,
    /// `client registration interface`.
    pub(super) registration_interface: Option<(usize, String)>,
    /// `passive`: this member accepts encrypted traffic and sends unencrypted.
    pub(super) passive: bool,
}

/// What a group is called on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GroupIdentity {
    /// `identity number`.
    Number(u32),
    /// `identity address ipv4`.
    Address(Ipv4Addr),
}

/// `server local`.
#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    pub(super) line: usize,
    pub(super) address: Option<IpAddr>,
    /// `rekey transport unicast`.
    pub(super) unicast: bool,
    /// `rekey address`: access list that names the multicast address.
    pub(super) rekey_address: Option<(usize, String)>,
    /// `rekey lifetime` in seconds.
    pub(super) rekey_lifetime: Option<(usize, i64)>,
    /// `rekey retransmit`: period in seconds and number of repetitions.
    pub(super) retransmit: Option<(usize, i64, i64)>,
    /// `rekey authentication mypubkey rsa`: label.
    pub(super) signing_key: Option<(usize, String)>,
    /// `rekey acknowledgement interoperable`: members acknowledge as RFC 8263 says.
    pub(super) standard_acknowledgements: bool,
    /// `authorization address`: access list.
    pub(super) authorization_address: Option<(usize, String)>,
    /// `authorization identity`: crypto identity.
    pub(super) authorization_identity: Option<(usize, String)>,
    /// `gikev2`: the profile for members that register with it.
    pub(super) ikev2_profile: Option<String>,
    /// `sa receive-only`.
    pub(super) receive_only: bool,
    /// `sa ipsec`.
    pub(super) associations: Vec<Association>,
    /// `redundancy` is there.
    pub(super) redundancy: bool,
    /// `local priority`.
    pub(super) priority: Option<(usize, i64)>,
    /// `peer address`.
    pub(super) peers: Vec<IpAddr>,
}

/// `sa ipsec`.
#[derive(Clone, Debug, Default)]
pub(super) struct Association {
    pub(super) line: usize,
    pub(super) number: u32,
    pub(super) profile: Option<(usize, String)>,
    /// `match address`: access lists.
    pub(super) lists: Vec<(usize, String)>,
    pub(super) replay: Option<Replay>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replay {
    /// `replay time window-size`, in milliseconds.
    Time(i64),
    /// `replay counter window-size`.
    Counter,
    /// `no replay`.
    Disabled,
}

/// An entry of a crypto map that joins a group.
#[derive(Clone, Debug, Default)]
pub(super) struct CryptoMap {
    pub(super) line: usize,
    /// Name of the map.
    pub(super) name: String,
    /// The command that opens the entry.
    pub(super) command: String,
    /// `set group`.
    pub(super) group: Option<String>,
    /// `match address`: the member's own list.
    pub(super) list: Option<(usize, String)>,
}

/// `crypto map NAME gdoi fail-close`.
#[derive(Clone, Debug, Default)]
pub(super) struct FailClose {
    pub(super) line: usize,
    /// `activate`.
    pub(super) active: bool,
    /// `match address`.
    pub(super) list: Option<(usize, String)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Interface {
    pub(super) line: usize,
    pub(super) name: String,
    /// Empty when it has none.
    pub(super) crypto_map: String,
    /// Its primary `ip address`.
    pub(super) address: Option<Ipv4Addr>,
    /// VRF it is in.
    pub(super) vrf: Option<(usize, String)>,
    /// `tunnel protection`.
    pub(super) tunnel_protection: Option<usize>,
    /// `ip mtu`.
    pub(super) mtu: Option<(usize, i64)>,
}
