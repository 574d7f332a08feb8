//! Command patterns for each IOS configuration mode.

use super::ConfigMode;

/// Patterns for the commands of one IOS configuration mode. `*` matches any one word, and `.`
/// matches the end of the line. A pattern without `.` allows trailing words.
pub(super) type CommandPatterns = &'static [&'static str];

pub(super) const GLOBAL_COMMANDS: CommandPatterns = &[
    "hostname * .",
    "crypto gdoi group *",
    "crypto gdoi group ipv6 *",
    "crypto gkm group *",
    "crypto gkm group ipv6 *",
    "crypto isakmp policy *",
    "crypto isakmp key *",
    "crypto isakmp identity *",
    "crypto isakmp keepalive *",
    "crypto isakmp profile *",
    "crypto isakmp invalid-spi-recovery",
    "crypto ikev2 proposal *",
    "crypto ikev2 profile *",
    "crypto ikev2 keyring *",
    "crypto identity *",
    "crypto ipsec transform-set * *",
    "crypto ipsec profile *",
    "crypto ipsec security-association *",
    "crypto map * *",
    "access-list * *",
    "ip access-list extended *",
    "ip access-list standard *",
    "ip access-list resequence * *",
    "ipv6 access-list *",
    "object-group network *",
    "object-group ip network *",
    "object-group service *",
    "interface *",
];
const GDOI_GROUP_COMMANDS: CommandPatterns = &[
    "identity number *",
    "identity address ipv4 *",
    "identity address *",
    "server local",
    "server address ipv4 *",
    "server address ipv6 *",
    "server address *",
    "server hostname *",
    "client registration interface *",
    "client protocol",
    "client rekey",
    "client transform-sets",
    "client recovery-check",
    "client bypass-policy",
    "client status",
    "client transport-encrypt-key",
    "passive .",
];
const SERVER_LOCAL_COMMANDS: CommandPatterns = &[
    "rekey transport unicast",
    "rekey transport multicast",
    "rekey address ipv4 *",
    "rekey address ipv6 *",
    "rekey address *",
    "rekey lifetime days *",
    "rekey lifetime seconds *",
    "rekey retransmit *",
    "rekey authentication mypubkey rsa *",
    "rekey algorithm *",
    "rekey sig-hash algorithm *",
    "rekey acknowledgement",
    "authorization address ipv4 *",
    "authorization address *",
    "authorization identity *",
    "sa ipsec *",
    "sa receive-only",
    "address ipv4 *",
    "address ipv6 *",
    "address *",
    "redundancy .",
    "registration interface *",
    "registration periodic",
    "identifier",
    "gikev2 *",
    "gikev2",
    "gdoi",
    "pfs",
];
const SA_IPSEC_COMMANDS: CommandPatterns = &[
    "profile *",
    "match address ipv4 *",
    "match address ipv6 *",
    "match address *",
    "replay time window-size *",
    "replay time window-size msec *",
    "replay counter window-size *",
    "replay counter",
    "tag",
    "status",
];
const REDUNDANCY_COMMANDS: CommandPatterns = &[
    "local priority *",
    "peer address ipv4 *",
    "peer address ipv6 *",
    "peer address *",
    "peer hostname *",
    "protocol",
];
const ISAKMP_POLICY_COMMANDS: CommandPatterns = &[
    "encryption aes",
    "encryption des",
    "encryption 3des",
    "hash *",
    "authentication pre-share",
    "authentication rsa-sig",
    "authentication rsa-encr",
    "authentication ecdsa-sig",
    "group *",
    "lifetime *",
];
const IKEV2_PROFILE_COMMANDS: CommandPatterns = &[
    "authentication remote pre-share",
    "authentication remote rsa-sig",
    "authentication remote ecdsa-sig",
    "authentication remote eap",
    "authentication remote anyconnect-eap",
    "authentication local pre-share",
    "authentication local rsa-sig",
    "authentication local ecdsa-sig",
    "authentication local eap",
    "match identity",
    "match certificate",
    "match address local",
    "match fvrf",
    "match vrf",
    "identity local",
    "keyring",
    "pki trustpoint",
    "lifetime",
    "dpd",
    "ivrf",
    "aaa",
    "virtual-template",
    "nat",
    "initial-contact",
    "description",
];
const INTERFACE_COMMANDS: CommandPatterns = &[
    "crypto map * .",
    "crypto map * redundancy",
    "ipv6 crypto map * .",
    "vrf forwarding *",
    "ip vrf forwarding *",
    "ip address",
    "ip mtu *",
    "ipv6 address",
    "tunnel",
    "description",
    "shutdown",
];

/// Keywords that start global IOS commands unrelated to GET VPN. The importer also ignores their
/// subcommands.
pub(super) const NON_GETVPN_KEYWORDS: &str = "\
    aaa alias app-hosting appfw archive arp banner boot bridge call call-home card cdp cef chat-script \
    class-map clock cns config-register control-plane controller crypto device-tracking dial-peer dialer \
    diagnostic dot11 dot1x dspfarm eem enable errdisable ethernet event exception facility-alarm fhrp file \
    flow frame-relay gatekeeper gateway global-address-family ip ipc ipv6 isdn kerberos key kron l2 l2vpn \
    ldap license line lisp lldp locator logging login mac macro map-class map-list memory memory-size mgcp \
    mls mmi monitor mop mpls multilink nat64 netconf netconf-yang network-clock ntp object-group onep \
    parameter-map parser password platform policy-map port-channel power ppp priority-list privilege process \
    prompt queue-list radius radius-server redundancy resource restconf rmon route-map route-tag router rtr \
    sampler scheduler security service sip-ua snmp snmp-server spanning-tree stackwise standby subscriber \
    switch system tacacs tacacs-server tclsh telemetry template tftp-server time-range track transceiver udld \
    upgrade username version virtual-service virtual-template vlan voice voice-card voice-port vpdn \
    vpdn-group vrf vstack vtp vty-async webvpn x25 xconnect zone zone-pair";
/// The keywords in `NON_GETVPN_KEYWORDS` that can also appear inside an IOS `interface` block.
pub(super) const NON_GETVPN_INTERFACE_KEYWORDS: &str = "\
    arp bridge cdp crypto dialer dot1x ethernet frame-relay ip ipv6 isdn lldp logging mac mop mpls ntp \
    platform power ppp priority-list service snmp spanning-tree standby switch udld vrf xconnect zone";

impl ConfigMode {
    /// Returns the command patterns of this mode.
    pub(super) fn commands(self) -> CommandPatterns {
        match self {
            Self::Global => GLOBAL_COMMANDS,
            Self::Group => GDOI_GROUP_COMMANDS,
            Self::ServerLocal => SERVER_LOCAL_COMMANDS,
            Self::SaIpsec => SA_IPSEC_COMMANDS,
            Self::Redundancy => REDUNDANCY_COMMANDS,
            Self::Identifier => &["range *", "value *"],
            Self::IsakmpPolicy => ISAKMP_POLICY_COMMANDS,
            Self::Ikev2Proposal => &["encryption *", "integrity *", "prf *", "group *"],
            Self::Ikev2Profile => IKEV2_PROFILE_COMMANDS,
            Self::Ikev2Keyring => &[
                "peer *",
                "address *",
                "hostname *",
                "identity *",
                "description",
                "pre-shared-key",
            ],
            Self::TransformSet => &["mode *", "mode transport", "mode tunnel"],
            Self::IpsecProfile => &[
                "set transform-set *",
                "set security-association lifetime seconds *",
                "set security-association lifetime days *",
                "set security-association lifetime kilobytes *",
                "set security-association replay *",
                "set security-association idle-time *",
                "set pfs",
                "set ikev2-profile *",
                "set isakmp-profile *",
                "set *",
                "description",
            ],
            Self::CryptoMap => &[
                "set group *",
                "set *",
                "match address *",
                "match address ipv4 *",
                "match address ipv6 *",
                "activate .",
                "description",
                "reverse-route",
            ],
            Self::AccessList => &["permit *", "deny *", "remark", "evaluate *"],
            Self::ObjectGroup => &[
                "host *",
                "range * *",
                "group-object *",
                "tcp",
                "udp",
                "tcp-udp",
                "icmp",
                "ip .",
                "esp .",
                "gre .",
                "eigrp .",
                "ospf .",
                "pim .",
                "any .",
                "description",
            ],
            Self::CryptoIdentity => &["dn *", "fqdn *", "description"],
            Self::Interface => INTERFACE_COMMANDS,
        }
    }
}
