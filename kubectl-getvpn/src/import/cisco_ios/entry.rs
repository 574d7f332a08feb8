//! Parser for access list (ACL) entries.

use std::net::Ipv4Addr;

use ipnet::IpNet;

use super::address;
use super::grammar::{is_one_of, unique};
use super::port::{self, TCP, UDP};

/// A parsed ACL entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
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
    pub(super) source: Place,
    pub(super) destination: Place,
    /// Match conditions that getvpn rules do not support, such as `established`.
    pub(super) conditions: Vec<String>,
    /// The error for a partly parsed `permit` entry. The unparsed fields match any packet.
    pub(super) unread: Option<Problem>,
    /// The entry's explicit sequence number, if any.
    pub(super) sequence: Option<u32>,
}

/// The source or destination of an ACL entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) nets: Vec<IpNet>,
    /// Name of the network object group that provides the prefixes.
    pub(super) object_group: Option<String>,
    /// Inclusive port ranges; empty for any port.
    pub(super) ports: Vec<(u16, u16)>,
}

/// The reason why a line could not be parsed.
pub(super) type Problem = &'static str;

pub(super) const ENDS_EARLY: Problem = "unexpected end of line";
const NO_ADDRESS: Problem = "invalid address";
const ODD_MASK: Problem = "the wildcard mask expands to too many separate prefixes";
const NO_PORT: Problem = "invalid port";
const NO_MASK: Problem = "missing wildcard mask, which only standard access lists may omit";
const EMPTY_PORTS: Problem = "the port range is empty, so the entry never matches";

impl Place {
    fn of(nets: Vec<IpNet>) -> Self {
        Self {
            nets,
            ..Self::default()
        }
    }
}

/// A cursor over the unparsed words of a line.
pub(super) struct Words<'a> {
    words: &'a [String],
    /// Whether the line belongs to a standard ACL, where wildcard masks are optional.
    standard: bool,
    /// Whether a non-contiguous wildcard mask was widened to a single covering prefix.
    widened: bool,
}

impl<'a> Words<'a> {
    /// Creates a cursor for an extended ACL entry or a service definition.
    pub(super) const fn new(words: &'a [String]) -> Self {
        Self {
            words,
            standard: false,
            widened: false,
        }
    }

    pub(super) fn peek(&self) -> Option<&'a str> {
        self.words.first().map(String::as_str)
    }

    pub(super) fn next(&mut self) -> Option<&'a str> {
        let (first, rest) = self.words.split_first()?;
        self.words = rest;
        Some(first)
    }

    pub(super) fn take(&mut self, keyword: &str) -> bool {
        let found = self.peek().is_some_and(|word| is_one_of(word, &[keyword]));
        if found {
            self.next();
        }
        found
    }
}

/// Returns the initial entry that the parser fills in: a `deny` for all packets of the address
/// family.
fn begun(line: usize, sequence: Option<u32>, words: &[String], ipv6: bool) -> Entry {
    let anywhere = Place::of(vec![address::any(ipv6)]);
    Entry {
        line,
        text: words.join(" "),
        ipv6,
        source: anywhere.clone(),
        destination: anywhere,
        sequence,
        ..Entry::default()
    }
}

/// Parses an extended ACL entry, starting at `permit` or `deny`.
pub(super) fn extended(
    line: usize,
    sequence: Option<u32>,
    words: &[String],
    ipv6: bool,
) -> Result<Entry, Problem> {
    let mut entry = begun(line, sequence, words, ipv6);
    let mut words = Words::new(words);
    entry.permit = action(&mut words)?;
    match packets(&mut entry, &mut words, ipv6) {
        Ok(()) => {}
        Err(problem) if entry.permit && problem != EMPTY_PORTS => entry.unread = Some(problem),
        Err(problem) => return Err(problem),
    }
    Ok(entry)
}

/// Parses the protocol, addresses, ports and conditions of an extended entry. On error, `entry`
/// keeps the fields parsed so far.
fn packets(entry: &mut Entry, words: &mut Words<'_>, ipv6: bool) -> Result<(), Problem> {
    let word = words.next().ok_or(ENDS_EARLY)?;
    if word.eq_ignore_ascii_case("object-group") {
        entry.services = Some(words.next().ok_or(ENDS_EARLY)?.to_owned());
    } else {
        entry.protocol = port::protocol(word, ipv6).ok_or("unknown protocol")?;
    }
    let with_ports = matches!(entry.protocol, Some(TCP | UDP));
    entry.source = place(words, ipv6)?;
    if with_ports {
        entry.source.ports = ports(words)?;
    }
    entry.destination = place(words, ipv6)?;
    if with_ports {
        entry.destination.ports = ports(words)?;
    }
    entry.conditions = conditions(words);
    if words.widened {
        return Err(ODD_MASK);
    }
    Ok(())
}

/// Parses a standard ACL entry, starting at `permit` or `deny`. Standard entries match only the
/// source.
pub(super) fn standard(
    line: usize,
    sequence: Option<u32>,
    words: &[String],
) -> Result<Entry, Problem> {
    let mut entry = begun(line, sequence, words, false);
    let mut words = Words::new(words);
    words.standard = true;
    entry.permit = action(&mut words)?;
    entry.source = place(&mut words, false)?;
    if words.widened && !entry.permit {
        return Err(ODD_MASK);
    }
    entry.conditions = conditions(&mut words);
    entry.unread = words.widened.then_some(ODD_MASK);
    Ok(entry)
}

fn action(words: &mut Words<'_>) -> Result<bool, Problem> {
    if words.take("permit") {
        Ok(true)
    } else if words.take("deny") {
        Ok(false)
    } else {
        Err("expected `permit` or `deny`")
    }
}

fn place(words: &mut Words<'_>, ipv6: bool) -> Result<Place, Problem> {
    let word = words.next().ok_or(ENDS_EARLY)?;
    let keyword = unique(word, ["any", "any4", "any6", "host", "object-group"]);
    let keyword = keyword.or_else(|| unique(word, ["any"]));
    let nets = match keyword.unwrap_or(word) {
        "any" | "any4" | "any6" if ipv6 => vec![address::any(true)],
        "any" | "any4" => vec![address::any(false)],
        "host" => {
            let address = words.next().ok_or(ENDS_EARLY)?;
            let address: std::net::IpAddr = address.parse().map_err(|_| NO_ADDRESS)?;
            if address.is_ipv6() != ipv6 {
                return Err(NO_ADDRESS);
            }
            vec![address.into()]
        }
        "object-group" => {
            let mut place = Place::of(Vec::new());
            place.object_group = Some(words.next().ok_or(ENDS_EARLY)?.to_owned());
            return Ok(place);
        }
        prefix if ipv6 => vec![address::ipv6_prefix(prefix).ok_or(NO_ADDRESS)?],
        prefix if prefix.contains('/') => {
            let net: ipnet::Ipv4Net = prefix.parse().map_err(|_| NO_ADDRESS)?;
            vec![net.trunc().into()]
        }
        address => {
            let address: Ipv4Addr = address.parse().map_err(|_| NO_ADDRESS)?;
            match words.peek().and_then(|mask| mask.parse::<Ipv4Addr>().ok()) {
                Some(mask) => {
                    words.next();
                    address::wildcard(address, mask).unwrap_or_else(|| {
                        words.widened = true;
                        vec![address::around(address, mask)]
                    })
                }
                None if !words.standard => return Err(NO_MASK),
                None => vec![IpNet::V4(address.into())],
            }
        }
    };
    Ok(Place::of(nets))
}

/// Parses an optional `eq`, `neq`, `gt`, `lt` or `range` operator into port ranges.
pub(super) fn ports(words: &mut Words<'_>) -> Result<Vec<(u16, u16)>, Problem> {
    let number = |words: &mut Words<'_>| {
        let word = words.next().ok_or(ENDS_EARLY)?;
        port::port(word)
            .or_else(|| port::short(word))
            .ok_or(NO_PORT)
    };
    let numbers = |words: &mut Words<'_>| {
        let mut ports = vec![number(words)?];
        // Stop at the first word that is not a port, because the destination address may follow.
        while let Some(more) = words.peek().and_then(port::port) {
            words.next();
            ports.push(more);
        }
        Ok::<_, Problem>(ports)
    };
    let ranges = if words.take("eq") {
        numbers(words)?.iter().map(|port| (*port, *port)).collect()
    } else if words.take("range") {
        let (first, last) = (number(words)?, number(words)?);
        vec![(first.min(last), first.max(last))]
    } else if words.take("gt") {
        let first = number(words)?.checked_add(1).ok_or(EMPTY_PORTS)?;
        vec![(first, u16::MAX)]
    } else if words.take("lt") {
        let last = number(words)?.checked_sub(1).ok_or(EMPTY_PORTS)?;
        vec![(0, last)]
    } else if words.take("neq") {
        let mut not = numbers(words)?;
        not.sort_unstable();
        let mut ranges = Vec::new();
        let mut first = Some(0);
        for port in not {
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
fn conditions(words: &mut Words<'_>) -> Vec<String> {
    std::iter::from_fn(|| words.next())
        // Stop at the match counter that `show access-lists` appends in parentheses.
        .take_while(|word| !word.starts_with('('))
        .filter(|word| !is_one_of(word, &["log", "log-input"]))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Entry, Problem> {
        let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        extended(1, None, &words, text.contains("ipv6"))
    }

    #[test]
    fn every_way_to_name_ports_becomes_ranges() {
        for (text, expected) in [
            ("permit tcp any any eq 22", &[(22, 22)][..]),
            (
                "permit tcp any any eq ftp www 443",
                &[(21, 21), (80, 80), (443, 443)],
            ),
            ("permit udp any any range 16384 32767", &[(16_384, 32_767)]),
            ("permit udp any any gt 1023", &[(1_024, 65_535)]),
            ("permit udp any any lt 1024", &[(0, 1_023)]),
            ("permit tcp any any neq 80", &[(0, 79), (81, 65_535)]),
            ("permit tcp any any", &[]),
        ] {
            let entry = read(text).expect(text);
            assert_eq!(entry.destination.ports, expected, "{text}");
        }
        assert_eq!(read("permit tcp any any gt 65535"), Err(EMPTY_PORTS));
    }

    #[test]
    fn source_ports_addresses_and_conditions_are_told_apart() {
        let entry = read("deny tcp 10.0.0.0 0.255.255.255 eq 22 host 10.1.1.1 established log")
            .expect("an entry");
        assert!(!entry.permit);
        assert_eq!(entry.source.ports, [(22, 22)]);
        assert_eq!(
            entry.destination.nets,
            ["10.1.1.1/32".parse().expect("a net")]
        );
        assert_eq!(entry.conditions, ["established"]);
        let entry = read("permit ipv6 2001:db8::/32 any").expect("an entry");
        assert_eq!(entry.destination.nets, [address::any(true)]);
    }
}
