//! Parser for access list (ACL) entries.

use std::net::Ipv4Addr;

use ipnet::IpNet;

use super::address;
use super::grammar::{expand_keyword, matches_any_keyword};
use super::port::{self, TCP, UDP};

/// A parsed ACL entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AclEntry {
    /// Line number in the configuration.
    pub(super) line: usize,
    /// The entry's text, starting at `permit` or `deny`.
    pub(super) text: String,
    /// Whether the entry belongs to an IPv6 ACL.
    pub(super) ipv6: bool,
    /// `true` for `permit`, `false` for `deny`.
    pub(super) permit: bool,
    /// IP protocol; `None` for any.
    pub(super) protocol: Option<u8>,
    /// Name of the service object group that provides the protocols and ports.
    pub(super) services: Option<String>,
    pub(super) source: AclEndpoint,
    pub(super) destination: AclEndpoint,
    /// Match conditions that getvpn rules do not support, such as `established`.
    pub(super) conditions: Vec<String>,
    /// The parse error, if this is a `permit` entry that was only partly parsed. The remaining
    /// fields of the entry are treated as wildcards.
    pub(super) parse_error: Option<ParseError>,
    /// The entry's explicit sequence number, if any.
    pub(super) sequence: Option<u32>,
}

/// The source or destination of an ACL entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AclEndpoint {
    pub(super) nets: Vec<IpNet>,
    /// Name of the network object group that provides the prefixes.
    pub(super) object_group: Option<String>,
    /// Inclusive port ranges; empty for any port.
    pub(super) ports: Vec<(u16, u16)>,
}

/// The reason why a line could not be parsed.
pub(super) type ParseError = &'static str;

pub(super) const UNEXPECTED_END: ParseError = "unexpected end of line";
const INVALID_ADDRESS: ParseError = "invalid address";
const MASK_TOO_COMPLEX: ParseError = "the wildcard mask expands to too many separate prefixes";
const INVALID_PORT: ParseError = "invalid port";
const MISSING_MASK: ParseError = "missing wildcard mask, which only standard access lists may omit";
const EMPTY_PORT_RANGE: ParseError = "the port range is empty, so the entry never matches";

impl AclEndpoint {
    fn from_nets(nets: Vec<IpNet>) -> Self {
        Self { nets, ..Self::default() }
    }
}

/// A cursor over the unparsed words of a line.
pub(super) struct WordCursor<'a> {
    words: &'a [String],
    /// Whether the line belongs to a standard ACL, where wildcard masks are optional.
    standard: bool,
    /// Whether a non-contiguous wildcard mask was widened to a single covering prefix.
    widened: bool,
}

impl<'a> WordCursor<'a> {
    /// Creates a cursor for an extended ACL entry or a service definition.
    pub(super) const fn new(words: &'a [String]) -> Self {
        Self { words, standard: false, widened: false }
    }

    pub(super) fn peek(&self) -> Option<&'a str> {
        self.words.first().map(String::as_str)
    }

    pub(super) fn next(&mut self) -> Option<&'a str> {
        let (first, rest) = self.words.split_first()?;
        self.words = rest;
        Some(first)
    }

    pub(super) fn consume_keyword(&mut self, keyword: &str) -> bool {
        let found = self.peek().is_some_and(|word| matches_any_keyword(word, &[keyword]));
        if found {
            self.next();
        }
        found
    }
}

/// Creates an ACL entry with default values (`deny any any`), for the parser to fill in.
fn build_default_acl_entry(
    line: usize,
    sequence: Option<u32>,
    words: &[String],
    ipv6: bool,
) -> AclEntry {
    let anywhere = AclEndpoint::from_nets(vec![address::any_address_prefix(ipv6)]);
    AclEntry {
        line,
        text: words.join(" "),
        ipv6,
        source: anywhere.clone(),
        destination: anywhere,
        sequence,
        ..AclEntry::default()
    }
}

/// Parses an extended ACL entry, starting at `permit` or `deny`.
pub(super) fn parse_extended_acl_entry(
    line: usize,
    sequence: Option<u32>,
    words: &[String],
    ipv6: bool,
) -> Result<AclEntry, ParseError> {
    let mut entry = build_default_acl_entry(line, sequence, words, ipv6);
    let mut words = WordCursor::new(words);
    entry.permit = parse_action(&mut words)?;
    match parse_selector(&mut entry, &mut words, ipv6) {
        Ok(()) => {}
        Err(error) if entry.permit && error != EMPTY_PORT_RANGE => entry.parse_error = Some(error),
        Err(error) => return Err(error),
    }
    Ok(entry)
}

/// Parses the protocol, addresses, ports and options of an extended ACL entry. Stores them in
/// `entry`. On error, `entry` keeps the values that were already parsed.
fn parse_selector(
    entry: &mut AclEntry,
    words: &mut WordCursor<'_>,
    ipv6: bool,
) -> Result<(), ParseError> {
    let word = words.next().ok_or(UNEXPECTED_END)?;
    if word.eq_ignore_ascii_case("object-group") {
        entry.services = Some(words.next().ok_or(UNEXPECTED_END)?.to_owned());
    } else {
        entry.protocol = port::parse_protocol(word, ipv6).ok_or("unknown protocol")?;
    }
    let with_ports = matches!(entry.protocol, Some(TCP | UDP));
    entry.source = parse_endpoint(words, ipv6)?;
    if with_ports {
        entry.source.ports = parse_ports(words)?;
    }
    entry.destination = parse_endpoint(words, ipv6)?;
    if with_ports {
        entry.destination.ports = parse_ports(words)?;
    }
    entry.conditions = parse_conditions(words);
    if words.widened {
        return Err(MASK_TOO_COMPLEX);
    }
    Ok(())
}

/// Parses a standard ACL entry, starting at `permit` or `deny`. Standard entries match only the
/// source.
pub(super) fn parse_standard_acl_entry(
    line: usize,
    sequence: Option<u32>,
    words: &[String],
) -> Result<AclEntry, ParseError> {
    let mut entry = build_default_acl_entry(line, sequence, words, false);
    let mut words = WordCursor::new(words);
    words.standard = true;
    entry.permit = parse_action(&mut words)?;
    entry.source = parse_endpoint(&mut words, false)?;
    if words.widened && !entry.permit {
        return Err(MASK_TOO_COMPLEX);
    }
    entry.conditions = parse_conditions(&mut words);
    entry.parse_error = words.widened.then_some(MASK_TOO_COMPLEX);
    Ok(entry)
}

fn parse_action(words: &mut WordCursor<'_>) -> Result<bool, ParseError> {
    if words.consume_keyword("permit") {
        Ok(true)
    } else if words.consume_keyword("deny") {
        Ok(false)
    } else {
        Err("expected `permit` or `deny`")
    }
}

fn parse_endpoint(words: &mut WordCursor<'_>, ipv6: bool) -> Result<AclEndpoint, ParseError> {
    let word = words.next().ok_or(UNEXPECTED_END)?;
    let keyword = expand_keyword(word, ["any", "any4", "any6", "host", "object-group"]);
    let keyword = keyword.or_else(|| expand_keyword(word, ["any"]));
    let nets = match keyword.unwrap_or(word) {
        "any" | "any4" | "any6" if ipv6 => vec![address::any_address_prefix(true)],
        "any" | "any4" => vec![address::any_address_prefix(false)],
        "host" => {
            let address = words.next().ok_or(UNEXPECTED_END)?;
            let address: std::net::IpAddr = address.parse().map_err(|_| INVALID_ADDRESS)?;
            if address.is_ipv6() != ipv6 {
                return Err(INVALID_ADDRESS);
            }
            vec![address.into()]
        }
        "object-group" => {
            let mut endpoint = AclEndpoint::from_nets(Vec::new());
            endpoint.object_group = Some(words.next().ok_or(UNEXPECTED_END)?.to_owned());
            return Ok(endpoint);
        }
        prefix if ipv6 => vec![address::parse_ipv6_prefix(prefix).ok_or(INVALID_ADDRESS)?],
        prefix if prefix.contains('/') => {
            let net: ipnet::Ipv4Net = prefix.parse().map_err(|_| INVALID_ADDRESS)?;
            vec![net.trunc().into()]
        }
        address => {
            let address: Ipv4Addr = address.parse().map_err(|_| INVALID_ADDRESS)?;
            match words.peek().and_then(|mask| mask.parse::<Ipv4Addr>().ok()) {
                Some(mask) => {
                    words.next();
                    address::wildcard_mask_to_prefixes(address, mask).unwrap_or_else(|| {
                        words.widened = true;
                        vec![address::covering_prefix(address, mask)]
                    })
                }
                None if !words.standard => return Err(MISSING_MASK),
                None => vec![IpNet::V4(address.into())],
            }
        }
    };
    Ok(AclEndpoint::from_nets(nets))
}

/// Parses an optional `eq`, `neq`, `gt`, `lt` or `range` operator into port ranges.
pub(super) fn parse_ports(words: &mut WordCursor<'_>) -> Result<Vec<(u16, u16)>, ParseError> {
    let number = |words: &mut WordCursor<'_>| {
        let word = words.next().ok_or(UNEXPECTED_END)?;
        port::parse_port(word).or_else(|| port::parse_abbreviated_port(word)).ok_or(INVALID_PORT)
    };
    let numbers = |words: &mut WordCursor<'_>| {
        let mut ports = vec![number(words)?];
        // Consume the rest of the port list. Stop before the first word that is not a port, because
        // that word may start the destination address.
        while let Some(more) = words.peek().and_then(port::parse_port) {
            words.next();
            ports.push(more);
        }
        Ok::<_, ParseError>(ports)
    };
    let ranges = if words.consume_keyword("eq") {
        numbers(words)?.iter().map(|port| (*port, *port)).collect()
    } else if words.consume_keyword("range") {
        let first = number(words)?;
        let last = number(words)?;
        vec![(first.min(last), first.max(last))]
    } else if words.consume_keyword("gt") {
        let first = number(words)?.checked_add(1).ok_or(EMPTY_PORT_RANGE)?;
        vec![(first, u16::MAX)]
    } else if words.consume_keyword("lt") {
        let last = number(words)?.checked_sub(1).ok_or(EMPTY_PORT_RANGE)?;
        vec![(0, last)]
    } else if words.consume_keyword("neq") {
        let mut excluded = numbers(words)?;
        excluded.sort_unstable();
        let mut ranges = Vec::new();
        let mut first = Some(0);
        for port in excluded {
            let last = port.checked_sub(1);
            if let (Some(first), Some(last)) = (first, last)
                && first <= last
            {
                ranges.push((first, last));
            }
            first = port.checked_add(1);
        }
        ranges.extend(first.map(|first| (first, u16::MAX)));
        ranges
    } else {
        Vec::new()
    };
    Ok(ranges)
}

/// Returns the remaining words as match conditions, ignoring `log` and `log-input`, which do not
/// affect matching.
fn parse_conditions(words: &mut WordCursor<'_>) -> Vec<String> {
    std::iter::from_fn(|| words.next())
        // Ignore the hit count, such as `(5 matches)`, that `show access-lists` appends to an
        // entry.
        .take_while(|word| !word.starts_with('('))
        .filter(|word| !matches_any_keyword(word, &["log", "log-input"]))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<AclEntry, ParseError> {
        let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        parse_extended_acl_entry(1, None, &words, text.contains("ipv6"))
    }

    #[test]
    fn parses_every_port_operator() {
        for (text, expected) in [
            ("permit tcp any any eq 22", &[(22, 22)][..]),
            ("permit tcp any any eq ftp www 443", &[(21, 21), (80, 80), (443, 443)]),
            ("permit udp any any range 16384 32767", &[(16_384, 32_767)]),
            ("permit udp any any gt 1023", &[(1_024, 65_535)]),
            ("permit udp any any lt 1024", &[(0, 1_023)]),
            ("permit tcp any any neq 80", &[(0, 79), (81, 65_535)]),
            ("permit tcp any any", &[]),
        ] {
            let entry = parse(text).expect(text);
            assert_eq!(entry.destination.ports, expected, "{text}");
        }
        assert_eq!(parse("permit tcp any any gt 65535"), Err(EMPTY_PORT_RANGE));
    }

    #[test]
    fn separates_source_ports_addresses_and_conditions() {
        let entry = parse("deny tcp 10.0.0.0 0.255.255.255 eq 22 host 10.1.1.1 established log")
            .expect("an entry");
        assert!(!entry.permit);
        assert_eq!(entry.source.ports, [(22, 22)]);
        assert_eq!(entry.destination.nets, ["10.1.1.1/32".parse().expect("a net")]);
        assert_eq!(entry.conditions, ["established"]);
        let entry = parse("permit ipv6 2001:db8::/32 any").expect("an entry");
        assert_eq!(entry.destination.nets, [address::any_address_prefix(true)]);
    }
}
