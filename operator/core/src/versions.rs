//! Checks version skew between members and key servers, and the minimum member version for each
//! feature.

use std::str::FromStr;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberDirection, MulticastDelivery};

use crate::lists::first_few;

/// A `MAJOR.MINOR.PATCH` version. Pre-release and build suffixes are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u64, u64, u64);

/// An error parsing a version string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid version: expected MAJOR.MINOR.PATCH")]
pub struct NoVersion;

impl FromStr for Version {
    type Err = NoVersion;

    fn from_str(text: &str) -> Result<Self, NoVersion> {
        let core = text.split(['-', '+']).next().unwrap_or_default();
        let mut numbers = core
            .split('.')
            .map(|part| part.parse().map_err(|_| NoVersion));
        let mut next = || numbers.next().unwrap_or(Err(NoVersion));
        let version = Self(next()?, next()?, next()?);
        match numbers.next() {
            None => Ok(version),
            Some(_) => Err(NoVersion),
        }
    }
}

/// The version string that a member or key server reported, which may be unparsable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Told<'a> {
    pub name: &'a str,
    pub version: &'a str,
}

/// Returns a message listing the members that are newer than the oldest key server. Key servers
/// must be upgraded first, because they may not understand a newer member's messages.
pub fn ahead<'a>(
    members: impl IntoIterator<Item = Told<'a>>,
    key_servers: impl IntoIterator<Item = Told<'a>>,
) -> Option<String> {
    let read = |told: Told<'a>| Some((told.version.parse::<Version>().ok()?, told));
    let (oldest, server) = key_servers
        .into_iter()
        .filter_map(read)
        .min_by_key(|(version, _)| *version)?;
    let newer = members
        .into_iter()
        .filter_map(read)
        .filter(|(version, _)| *version > oldest)
        .map(|(_, member)| format!("`{}` ({})", member.name, member.version));
    let newer = first_few(newer)?;
    Some(format!(
        "members are newer than key server `{}` ({}): {newer}; upgrade the key servers first, or a rekey may fail",
        server.name, server.version
    ))
}

/// Returns a message listing the members that are too old for a configured feature. Members without
/// a valid version are ignored.
pub fn too_old<'a>(
    members: impl IntoIterator<Item = Told<'a>>,
    group: &GetVpnGroup,
    member: &GroupMember,
) -> Option<String> {
    let needed = FLOORS
        .iter()
        .filter(|floor| (floor.asked)(group, member))
        .max_by_key(|floor| floor.version)?;
    let behind = members
        .into_iter()
        .filter(|told| {
            let version = told.version.parse::<Version>();
            version.is_ok_and(|version| version < needed.version)
        })
        .map(|told| format!("`{}` ({})", told.name, told.version));
    let (feature, behind) = (needed.feature, first_few(behind)?);
    let Version(major, minor, patch) = needed.version;
    Some(format!(
        "`{feature}` needs members of version {major}.{minor}.{patch}: {behind}; restart them"
    ))
}

/// The first member version that supports the roster.
const ROSTER: Version = Version(0, 2, 0);

/// Returns a message listing the members that are too old for a `between: Members` rule and would
/// ignore it.
pub fn without_roster<'a>(members: impl IntoIterator<Item = Told<'a>>) -> Option<String> {
    let old = members.into_iter().filter(|it| {
        it.version
            .parse::<Version>()
            .is_ok_and(|version| version < ROSTER)
    });
    let old = first_few(old.map(|it| format!("`{}` ({})", it.name, it.version)))?;
    let Version(major, minor, patch) = ROSTER;
    Some(format!(
        "`between: Members` needs members of version {major}.{minor}.{patch}: {old}; restart them"
    ))
}

/// The minimum member version that a feature requires. Add an entry to `MIN_VERSIONS` for each new
/// feature.
struct Floor {
    feature: &'static str,
    version: Version,
    asked: fn(&GetVpnGroup, &GroupMember) -> bool,
}

const FLOORS: [Floor; 2] = [
    Floor {
        feature: "multicastDelivery: HeadEndReplication",
        version: Version(0, 1, 0),
        asked: |group, _| group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication,
    },
    Floor {
        feature: "direction: InboundOptional",
        version: Version(0, 1, 0),
        asked: |_, member| member.spec.direction == MemberDirection::InboundOptional,
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_before_the_roster_hold_up_a_rule_between_members() {
        let members = [
            ("a/old", "0.1.0"),
            ("a/new", "0.2.0-dev"),
            ("a/unknown", ""),
        ];
        let members = members.map(|(name, version)| Told { name, version });
        let expected =
            "`between: Members` needs members of version 0.2.0: `a/old` (0.1.0); restart them";
        assert_eq!(without_roster(members).as_deref(), Some(expected));
        assert_eq!(without_roster(members.into_iter().skip(1)), None);
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let read = |text: &str| text.parse::<Version>();
        assert!(read("0.10.0").ok() > read("0.9.12").ok());
        assert_eq!(read("1.2.3-rc.1"), Ok(Version(1, 2, 3)));
        for text in ["", "1", "1.2", "1.2.x", "1.2.3.4", "v1.2.3"] {
            assert_eq!(read(text), Err(NoVersion), "{text}");
        }
    }
}
