//! Data model of a parsed IOS configuration.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use super::acl_entry::AclEntry;
use super::service::ProtocolAndPorts;

#[derive(Clone, Debug, Default)]
pub(super) struct Device {
    /// Index of this configuration in the list of input files. See `ImportNotes::add_source`.
    pub(super) source: usize,
    pub(super) hostname: Option<String>,
    /// The `crypto gdoi group` blocks.
    pub(super) groups: Vec<GdoiGroupBlock>,
    /// Access lists by name or number.
    pub(super) access_lists: BTreeMap<String, AccessList>,
    /// The `object-group network` blocks, by name.
    pub(super) object_groups: BTreeMap<String, ObjectGroup<IpNet>>,
    /// The `object-group service` blocks, by name.
    pub(super) service_groups: BTreeMap<String, ObjectGroup<ProtocolAndPorts>>,
    /// The `crypto ipsec transform-set` definitions, by name.
    pub(super) transform_sets: BTreeMap<String, TransformSet>,
    /// The `crypto ipsec profile` blocks, by name.
    pub(super) ipsec_profiles: BTreeMap<String, IpsecProfile>,
    /// The `crypto identity` blocks, by name.
    pub(super) identities: BTreeMap<String, CryptoIdentity>,
    pub(super) ike: IkeSettings,
    /// Crypto map entries of type `gdoi` or `gkm`.
    pub(super) crypto_maps: Vec<CryptoMap>,
    /// The `crypto map NAME gdoi fail-close` blocks, by crypto map name.
    pub(super) fail_close: BTreeMap<String, FailCloseBlock>,
    /// Interfaces set with `crypto map NAME local-address INTERFACE`, by crypto map name.
    pub(super) local_addresses: BTreeMap<String, String>,
    /// Interfaces with a crypto map.
    pub(super) interfaces: Vec<Interface>,
    /// Interfaces without a crypto map.
    pub(super) other_interfaces: Vec<Interface>,
    /// Global lifetimes from `crypto ipsec security-association lifetime`.
    pub(super) lifetimes: SaLifetimes,
    /// Whether `crypto ipsec security-association replay disable` is set.
    pub(super) replay_disabled: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct AccessList {
    /// Successfully parsed entries, in order.
    pub(super) entries: Vec<AclEntry>,
    /// ACL entries that failed to parse, as (line number, is `permit`, error message).
    pub(super) parse_errors: Vec<(usize, bool, String)>,
}

/// An object group of networks or of services.
#[derive(Clone, Debug, Default)]
pub(super) struct ObjectGroup<T> {
    pub(super) items: Vec<T>,
    pub(super) groups: Vec<String>,
    /// Line number and error of each line that failed to parse.
    pub(super) parse_errors: Vec<(usize, String)>,
}

#[derive(Clone, Debug)]
pub(super) struct TransformSet {
    pub(super) line: usize,
    /// The transform keywords, such as `esp-aes 256 esp-sha-hmac`.
    pub(super) transforms: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct IpsecProfile {
    pub(super) line: usize,
    /// Name of the profile's transform set.
    pub(super) transform_set: Option<String>,
    pub(super) lifetimes: SaLifetimes,
}

/// Configured traffic key lifetimes, each with its line number.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SaLifetimes {
    pub(super) seconds: Option<(usize, i64)>,
    /// Line number and SA lifetime in kilobytes. The lifetime is `None` if IOS has
    /// `kilobytes disable`.
    pub(super) kilobytes: Option<(usize, Option<i64>)>,
}

/// A `crypto identity` block.
#[derive(Clone, Debug, Default)]
pub(super) struct CryptoIdentity {
    /// Attributes of the subject, such as `ou=BRANCHES`.
    pub(super) attributes: Vec<String>,
    pub(super) domain: Option<String>,
}

/// A device's IKE policies, pre-shared keys and identity.
#[derive(Clone, Debug, Default)]
pub(super) struct IkeSettings {
    /// ISAKMP policies and IKEv2 proposals, highest priority first.
    pub(super) policies: Vec<IkePolicy>,
    /// Authentication method of each IKEv2 profile, keyed by profile name. `true` means that
    /// members use a pre-shared key.
    pub(super) profiles: BTreeMap<String, bool>,
    /// Line numbers of the commands that configure a pre-shared key.
    pub(super) pre_shared_key_lines: Vec<usize>,
    /// Peers that have a host-specific `crypto isakmp key`.
    pub(super) peers: Vec<Ipv4Addr>,
    /// The argument of `crypto isakmp identity`.
    pub(super) identity: Option<String>,
    /// Dead peer detection settings from `crypto isakmp keepalive`.
    pub(super) keepalive: Option<DeadPeerDetectionSettings>,
}

/// A `crypto isakmp policy` or `crypto ikev2 proposal` block.
#[derive(Clone, Debug, Default)]
pub(super) struct IkePolicy {
    pub(super) line: usize,
    /// Priority number; the lowest is tried first.
    pub(super) number: u32,
    pub(super) encryption: Option<String>,
    /// Name of the hash or PRF algorithm, as it appears in the IOS configuration.
    pub(super) hash: Option<String>,
    /// Whether peers authenticate with a pre-shared key; `None` for IKEv2 proposals, which do not
    /// specify this.
    pub(super) pre_shared: Option<bool>,
    pub(super) group: Option<u32>,
    /// Lifetime in seconds.
    pub(super) lifetime: Option<i64>,
}

/// Dead peer detection (DPD) settings from `crypto isakmp keepalive`.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeadPeerDetectionSettings {
    pub(super) line: usize,
    /// Seconds between DPD messages.
    pub(super) seconds: i64,
    /// Seconds between DPD retransmissions.
    pub(super) retry: Option<i64>,
    /// Whether DPD is periodic rather than on demand.
    pub(super) periodic: bool,
}

/// A `crypto gdoi group` block.
#[derive(Clone, Debug, Default)]
pub(super) struct GdoiGroupBlock {
    pub(super) line: usize,
    pub(super) name: String,
    /// The IOS command that opens this block, such as `crypto gdoi group NAME`.
    pub(super) command: String,
    /// The IOS commands that configure the router as a client of this group. They set the key
    /// server addresses, the protocol and the accepted algorithms.
    pub(super) client_commands: Vec<String>,
    pub(super) identity: Option<GroupIdentity>,
    /// The `server local` block, present if this router is a key server.
    pub(super) server: Option<ServerLocalBlock>,
    /// Line number and key server address of each `server address` command, in order.
    pub(super) key_servers: Vec<(usize, IpAddr)>,
    /// Line number and argument of `client registration interface`.
    pub(super) registration_interface: Option<(usize, String)>,
    /// Whether `passive` is set: the member accepts encrypted traffic and sends plaintext.
    pub(super) passive: bool,
}

/// A group's identifier on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GroupIdentity {
    /// A numeric group ID, from the IOS command `identity number`.
    Number(u32),
    /// An IPv4 address used as group ID, from the IOS command `identity address ipv4`.
    Address(Ipv4Addr),
}

/// A key server's `server local` block.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerLocalBlock {
    pub(super) line: usize,
    pub(super) address: Option<IpAddr>,
    /// Whether `rekey transport unicast` is set.
    pub(super) unicast: bool,
    /// Line number and ACL name of the `rekey address` command. The ACL contains the multicast
    /// address for rekeys.
    pub(super) rekey_address: Option<(usize, String)>,
    /// The KEK lifetime from `rekey lifetime`, in seconds.
    pub(super) rekey_lifetime: Option<(usize, i64)>,
    /// Line number, interval in seconds and retransmission count from `rekey retransmit`.
    pub(super) retransmit: Option<(usize, i64, i64)>,
    /// Line number and name of the rekey signing key, from `rekey authentication mypubkey rsa`.
    pub(super) signing_key: Option<(usize, String)>,
    /// Whether `rekey acknowledgement interoperable` is set, which selects RFC 8263
    /// acknowledgements.
    pub(super) standard_acknowledgements: bool,
    /// Line number and ACL name of the `authorization address` command.
    pub(super) authorization_address: Option<(usize, String)>,
    /// The crypto identity named by `authorization identity`.
    pub(super) authorization_identity: Option<(usize, String)>,
    /// Name of the IKEv2 profile for G-IKEv2 registrations, from the IOS command `gikev2`.
    pub(super) ikev2_profile: Option<String>,
    /// Whether `sa receive-only` is set.
    pub(super) receive_only: bool,
    /// The `sa ipsec` blocks.
    pub(super) associations: Vec<SaIpsecBlock>,
    /// Whether a `redundancy` (COOP) block is present.
    pub(super) redundancy: bool,
    /// Line number and value of `local priority`.
    pub(super) priority: Option<(usize, i64)>,
    /// Addresses of the redundant (COOP) key servers, from the `peer address` commands.
    pub(super) peers: Vec<IpAddr>,
}

/// An `sa ipsec` block.
#[derive(Clone, Debug, Default)]
pub(super) struct SaIpsecBlock {
    pub(super) line: usize,
    pub(super) number: u32,
    pub(super) profile: Option<(usize, String)>,
    /// Line number and ACL name of each `match address` command.
    pub(super) lists: Vec<(usize, String)>,
    pub(super) replay: Option<ReplayProtection>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplayProtection {
    /// Time-based anti-replay (`replay time window-size`), with the window in milliseconds.
    Time(i64),
    /// Counter-based anti-replay (`replay counter window-size`).
    Counter,
    /// Anti-replay is disabled (`no replay`).
    Disabled,
}

/// A crypto map entry of type `gdoi` or `gkm`.
#[derive(Clone, Debug, Default)]
pub(super) struct CryptoMap {
    pub(super) line: usize,
    /// Name of the crypto map.
    pub(super) name: String,
    /// The IOS command that opens this crypto map entry, such as `crypto map NAME 10 gdoi`.
    pub(super) command: String,
    /// Name of the GDOI group, from the IOS command `set group`.
    pub(super) group: Option<String>,
    /// The member's local ACL, named by `match address`.
    pub(super) list: Option<(usize, String)>,
}

/// A `crypto map NAME gdoi fail-close` block.
#[derive(Clone, Debug, Default)]
pub(super) struct FailCloseBlock {
    pub(super) line: usize,
    /// Whether `activate` is set.
    pub(super) active: bool,
    /// The fail-close ACL, named by `match address`.
    pub(super) list: Option<(usize, String)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Interface {
    pub(super) line: usize,
    pub(super) name: String,
    /// Name of the interface's crypto map; empty if it has none.
    pub(super) crypto_map: String,
    /// The interface's primary `ip address`.
    pub(super) address: Option<Ipv4Addr>,
    /// Line number and name of the interface's VRF.
    pub(super) vrf: Option<(usize, String)>,
    /// Line number of `tunnel protection`, if present.
    pub(super) tunnel_protection: Option<usize>,
    /// Line number and value of `ip mtu`.
    pub(super) mtu: Option<(usize, i64)>,
}
