//! Names of protocols and ports in access lists, as IOS prints them.

use super::grammar::expand_keyword;

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

/// IOS protocol keywords and their IP protocol numbers.
const PROTOCOLS_BY_NAME: &[(&str, u8)] = &[
    ("ahp", 51),
    ("eigrp", 88),
    ("esp", 50),
    ("gre", 47),
    ("icmp", 1),
    ("igmp", 2),
    ("igrp", 9),
    ("ipinip", 4),
    ("nos", 94),
    ("ospf", 89),
    ("pcp", 108),
    ("pim", 103),
    ("sctp", 132),
    ("tcp", TCP),
    ("udp", UDP),
];

/// IOS port keywords and their port numbers.
const PORTS_BY_NAME: &[(&str, u16)] = &[
    ("bgp", 179),
    ("biff", 512),
    ("bootpc", 68),
    ("bootps", 67),
    ("chargen", 19),
    ("cmd", 514),
    ("daytime", 13),
    ("discard", 9),
    ("dnsix", 195),
    ("domain", 53),
    ("drip", 3949),
    ("echo", 7),
    ("exec", 512),
    ("finger", 79),
    ("ftp", 21),
    ("ftp-data", 20),
    ("gdoi", 848),
    ("gopher", 70),
    ("hostname", 101),
    ("https", 443),
    ("ident", 113),
    ("irc", 194),
    ("isakmp", 500),
    ("klogin", 543),
    ("kshell", 544),
    ("login", 513),
    ("lpd", 515),
    ("mobile-ip", 434),
    ("msrpc", 135),
    ("nameserver", 42),
    ("netbios-dgm", 138),
    ("netbios-ns", 137),
    ("netbios-ss", 139),
    ("nntp", 119),
    ("non500-isakmp", 4500),
    ("ntp", 123),
    ("onep-plain", 15001),
    ("onep-tls", 15002),
    ("pim-auto-rp", 496),
    ("pop2", 109),
    ("pop3", 110),
    ("rip", 520),
    ("ripv6", 521),
    ("smtp", 25),
    ("snmp", 161),
    ("snmptrap", 162),
    ("ssh", 22),
    ("sunrpc", 111),
    ("syslog", 514),
    ("tacacs", 49),
    ("talk", 517),
    ("telnet", 23),
    ("tftp", 69),
    ("time", 37),
    ("uucp", 540),
    ("who", 513),
    ("whois", 43),
    ("www", 80),
    ("xdmcp", 177),
];

/// Parses a protocol name or number. Returns `None` if `word` is invalid. Returns `Some(None)` for
/// a wildcard such as `ip`, which matches all protocols.
pub(super) fn parse_protocol(word: &str, ipv6: bool) -> Option<Option<u8>> {
    // Treat protocol number 0 as any protocol, because some IOS releases print `ip` as 0.
    if let Ok(number) = word.parse::<u8>() {
        return Some((number > 0).then_some(number));
    }
    let any = ["ip", "ipv4", "ipv6"];
    let name = expand_keyword(word, PROTOCOLS_BY_NAME.iter().map(|(name, _)| *name).chain(any))?;
    if any.contains(&name) {
        return Some(None);
    }
    let (_, number) = PROTOCOLS_BY_NAME.iter().find(|(known, _)| *known == name)?;
    Some(Some(if ipv6 && *number == 1 { 58 } else { *number }))
}

/// Returns the ACL keyword for a protocol, or its number if there is no keyword.
pub(super) fn protocol_keyword(number: Option<u8>, ipv6: bool) -> String {
    let Some(number) = number else {
        return if ipv6 { "ipv6" } else { "ip" }.to_owned();
    };
    // In IPv6 ACLs, use keywords only for TCP and UDP. IOS supports few protocol keywords in such
    // ACLs.
    let named = PROTOCOLS_BY_NAME
        .iter()
        .find(|(_, known)| *known == number && (!ipv6 || matches!(number, TCP | UDP)));
    named.map_or_else(|| number.to_string(), |(name, _)| (*name).to_owned())
}

/// Parses a port number or an unabbreviated port name.
pub(super) fn parse_port(word: &str) -> Option<u16> {
    word.parse().ok().or_else(|| {
        PORTS_BY_NAME
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(word))
            .map(|(_, number)| *number)
    })
}

/// Parses an abbreviated port name.
pub(super) fn parse_abbreviated_port(word: &str) -> Option<u16> {
    parse_port(expand_keyword(word, PORTS_BY_NAME.iter().map(|(name, _)| *name))?)
}
