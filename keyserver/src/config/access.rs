//! Authorizes admin API clients as administrators or read-only, based on their certificate subject.

use crds::identity::{IdentityKind, IdentityPattern};

/// The organizational unit (OU) of read-only admin API clients. A client with this OU in its
/// certificate subject is read-only, unless it matches `admin.administrators`.
const READ_ONLY_ORGANIZATIONAL_UNIT: &str = "ou=readers";

/// Access rules of the admin API. Each rule is a certificate subject pattern in RFC 4514 format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessRules {
    /// Certificate subject patterns of read-only clients. Matching ignores case, spaces and
    /// attribute order.
    pub readers: Vec<String>,
    /// Certificate subject patterns of clients with write access. If the list is not empty, all
    /// other clients are read-only. Subjects are matched as written, without normalizing case,
    /// spaces or attribute order.
    pub administrators: Vec<String>,
}

impl AccessRules {
    /// Returns whether the client with this subject may make changes and export keys.
    pub fn is_administrator(&self, subject: &str) -> bool {
        if self.readers.iter().any(|reader| matches_ignoring_case_and_order(reader, subject)) {
            return false;
        }
        match self.administrators.as_slice() {
            [] => !split_subject_attributes(subject)
                .iter()
                .any(|it| it == READ_ONLY_ORGANIZATIONAL_UNIT),
            listed => listed.iter().any(|pattern| subject_matches(pattern, subject)),
        }
    }
}

fn subject_matches(pattern: &str, subject: &str) -> bool {
    let kind = IdentityKind::DistinguishedName;
    let value = pattern.to_owned();
    IdentityPattern { kind, value }.matches(kind, subject)
}

/// Returns whether a certificate subject matches `pattern`, ignoring case and attribute order. The
/// order is ignored because OpenSSL and RFC 4514 list attributes in opposite orders.
fn matches_ignoring_case_and_order(pattern: &str, subject: &str) -> bool {
    let expected = split_subject_attributes(pattern);
    let mut actual = split_subject_attributes(subject);
    let is_present =
        |expected: &String| actual.iter().any(|actual| subject_matches(expected, actual));
    if expected.len() == actual.len() && expected.iter().all(is_present) {
        return true;
    }
    // Also match against the whole certificate subject, because a `*` wildcard may span several
    // attributes. Try the attributes in forward and reverse order.
    let forwards = actual.join(",");
    actual.reverse();
    let loose = expected.join(",");
    subject_matches(pattern, subject)
        || subject_matches(&loose, &forwards)
        || subject_matches(&loose, &actual.join(","))
}

/// Splits a certificate subject into lower-case `type=value` strings. Splitting at `,` and `+` is
/// safe, because values contain these characters only in escaped form.
fn split_subject_attributes(subject: &str) -> Vec<String> {
    let separator: &[char] = if subject.starts_with('/') { &['/'] } else { &[',', '+'] };
    let parts = subject.split(separator).filter(|part| !part.is_empty());
    let normalize = |part: &str| {
        let sides: Vec<&str> = part.splitn(2, '=').map(str::trim).collect();
        sides.join("=").to_lowercase()
    };
    parts.map(normalize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(readers: &[&str], administrators: &[&str]) -> AccessRules {
        let owned = |all: &[&str]| all.iter().map(|&it| it.to_owned()).collect();
        AccessRules { readers: owned(readers), administrators: owned(administrators) }
    }

    #[test]
    fn a_reader_is_recognised_however_the_pattern_is_written() {
        for pattern in [
            "CN=*,OU=audit,O=Example",
            "O=Example,OU=audit,CN=*",
            "OU = Audit, CN = *, O = example",
            "/CN=*/OU=audit/O=Example",
            "*,OU=audit,O=Example",
        ] {
            let access = access(&[pattern], &[]);
            for reader in ["CN=a,OU=audit,O=Example", "O=Example,OU=audit,CN=a"] {
                assert!(!access.is_administrator(reader), "{pattern}: {reader}");
            }
            assert!(access.is_administrator("CN=a,OU=ops,O=Example"), "{pattern}");
        }
        assert!(access(&["CN=a,O=Example"], &[]).is_administrator("CN=a,OU=ops,O=Example"));
        assert!(!access(&[], &[]).is_administrator("C=DE,OU=Readers,CN=a"));
    }

    #[test]
    fn unlisted_clients_are_read_only_when_administrators_are_set() {
        let access = access(&["CN=intern,OU=ops"], &["CN=*,OU=ops"]);
        assert!(access.is_administrator("CN=a,OU=ops"));
        for reader in ["OU=ops,CN=a", "CN=a,OU=opz", "CN=intern,OU=ops"] {
            assert!(!access.is_administrator(reader), "{reader}");
        }
    }
}
