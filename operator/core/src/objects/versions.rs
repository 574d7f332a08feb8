//! Checks version skew between members and key servers, and the minimum member version for each
//! feature.

use std::str::FromStr;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberDirection, MulticastDelivery};

use crate::objects::list_utils::join_truncated;

/// A `MAJOR.MINOR.PATCH` version. Pre-release and build suffixes are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u64, u64, u64);

/// An error parsing a version string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid version: expected MAJOR.MINOR.PATCH")]
pub struct ParseVersionError;

impl FromStr for Version {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<Self, ParseVersionError> {
        let core = text.split(['-', '+']).next().unwrap_or_default();
        let mut numbers = core.split('.').map(|part| part.parse().map_err(|_| ParseVersionError));
        let mut next = || numbers.next().unwrap_or(Err(ParseVersionError));
        let version = Self(next()?, next()?, next()?);
        match numbers.next() {
            None => Ok(version),
            Some(_) => Err(ParseVersionError),
        }
    }
}

/// The software version reported by a member or key server. The string is not validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedVersion<'a> {
    pub name: &'a str,
    pub version: &'a str,
}

/// Returns a message listing the members that are newer than the oldest key server. Key servers
/// must be upgraded first, because they may not understand a newer member's messages.
pub fn describe_newer_members<'a>(
    members: impl IntoIterator<Item = ReportedVersion<'a>>,
    key_servers: impl IntoIterator<Item = ReportedVersion<'a>>,
) -> Option<String> {
    let parse =
        |reported: ReportedVersion<'a>| Some((reported.version.parse::<Version>().ok()?, reported));
    let (oldest, server) =
        key_servers.into_iter().filter_map(parse).min_by_key(|(version, _)| *version)?;
    let newer = members
        .into_iter()
        .filter_map(parse)
        .filter(|(version, _)| *version > oldest)
        .map(|(_, member)| format!("`{}` ({})", member.name, member.version));
    let newer = join_truncated(newer)?;
    Some(format!(
        "members are newer than key server `{}` ({}): {newer}; a rekey may fail until the operator has upgraded the key servers, so check that their image is neither pinned nor missing",
        server.name, server.version
    ))
}

/// Returns a message listing the members that are too old for a configured feature. Members without
/// a valid version are ignored.
pub fn describe_outdated_members<'a>(
    members: impl IntoIterator<Item = ReportedVersion<'a>>,
    group: &GetVpnGroup,
    member: &GroupMember,
) -> Option<String> {
    let needed = MIN_VERSIONS
        .iter()
        .filter(|requirement| (requirement.is_used)(group, member))
        .max_by_key(|requirement| requirement.version)?;
    let outdated = members
        .into_iter()
        .filter(|reported| {
            let version = reported.version.parse::<Version>();
            version.is_ok_and(|version| version < needed.version)
        })
        .map(|reported| format!("`{}` ({})", reported.name, reported.version));
    let feature = needed.feature;
    let outdated = join_truncated(outdated)?;
    let Version(major, minor, patch) = needed.version;
    Some(format!(
        "`{feature}` needs members of version {major}.{minor}.{patch}: {outdated}; restart them"
    ))
}

/// The first member version that supports `between: Members` rules.
const MIN_VERSION_FOR_MEMBER_TO_MEMBER_RULES: Version = Version(0, 2, 0);

/// Returns a message listing the members whose version does not support `between: Members` rules.
/// Those members would ignore such a rule.
pub fn describe_members_too_old_for_rule<'a>(
    members: impl IntoIterator<Item = ReportedVersion<'a>>,
) -> Option<String> {
    let old = members.into_iter().filter(|it| {
        it.version
            .parse::<Version>()
            .is_ok_and(|version| version < MIN_VERSION_FOR_MEMBER_TO_MEMBER_RULES)
    });
    let old = join_truncated(old.map(|it| format!("`{}` ({})", it.name, it.version)))?;
    let Version(major, minor, patch) = MIN_VERSION_FOR_MEMBER_TO_MEMBER_RULES;
    Some(format!(
        "`between: Members` needs members of version {major}.{minor}.{patch}: {old}; restart them"
    ))
}

/// The minimum member version that a feature requires. Add an entry to `MIN_VERSIONS` for each new
/// feature.
struct MinVersion {
    feature: &'static str,
    version: Version,
    is_used: fn(&GetVpnGroup, &GroupMember) -> bool,
}

const MIN_VERSIONS: [MinVersion; 2] = [
    MinVersion {
        feature: "multicastDelivery: HeadEndReplication",
        version: Version(0, 1, 0),
        is_used: |group, _| group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication,
    },
    MinVersion {
        feature: "direction: InboundOptional",
        version: Version(0, 1, 0),
        is_used: |_, member| member.spec.direction == MemberDirection::InboundOptional,
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_without_roster_support_block_member_rules() {
        let members = [("a/old", "0.1.0"), ("a/new", "0.2.0-dev"), ("a/unknown", "")];
        let members = members.map(|(name, version)| ReportedVersion { name, version });
        let expected =
            "`between: Members` needs members of version 0.2.0: `a/old` (0.1.0); restart them";
        assert_eq!(describe_members_too_old_for_rule(members).as_deref(), Some(expected));
        assert_eq!(describe_members_too_old_for_rule(members.into_iter().skip(1)), None);
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let parse = |text: &str| text.parse::<Version>();
        assert!(parse("0.10.0").ok() > parse("0.9.12").ok());
        assert_eq!(parse("1.2.3-rc.1"), Ok(Version(1, 2, 3)));
        for text in ["", "1", "1.2", "1.2.x", "1.2.3.4", "v1.2.3"] {
            assert_eq!(parse(text), Err(ParseVersionError), "{text}");
        }
    }
}
