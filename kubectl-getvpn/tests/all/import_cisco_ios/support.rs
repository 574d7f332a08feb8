//! Sample configurations, import helpers and assertions for the importer tests.

use std::path::{Path, PathBuf};

use crds::Manifests;
use crds::policy::{Action, GroupPolicy, Rule};
use kubectl_getvpn::import::cisco_ios::{
    self, ImportNote, ImportOutput, IosConfigFile, MigrationAddresses, Router, Severity,
};
use operator_core::resources::group::RejectionReason;
use operator_core::resources::{namespace, policy};

/// Sets of sample configurations that are imported together.
pub(crate) const CASES: [&[&str]; 16] = [
    &["01-key-server-unicast.cfg"],
    &["02-key-server-multicast.cfg"],
    &["01-key-server-unicast.cfg", "03-member-fail-close.cfg"],
    &["04-group-a.cfg", "04-group-b.cfg", "04-group-member-1.cfg", "04-group-member-2.cfg"],
    &["05-gikev2-ipv6.cfg"],
    &["06-two-groups.cfg"],
    &["07-object-groups.cfg"],
    &["08-short-times.cfg"],
    &["09-migration.cfg"],
    &["10-pasted-flat.cfg"],
    &["11-legacy.cfg"],
    &["12-member-many.cfg"],
    &["13-large-list.cfg"],
    &["14-authorization-holes.cfg"],
    &["15-inverted-lists.cfg"],
    &["16-conditions.cfg"],
];

pub(crate) fn fixtures_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cisco_ios")
}

pub(crate) fn read_sample(name: &str) -> String {
    let path = fixtures_directory().join("configurations").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Imports the named sample configurations together.
pub(crate) fn import(names: &[&str]) -> ImportOutput {
    let texts: Vec<String> = names.iter().map(|name| read_sample(name)).collect();
    let sources: Vec<IosConfigFile<'_>> =
        names.iter().zip(&texts).map(|(name, text)| IosConfigFile { name, text }).collect();
    cisco_ios::convert(&sources)
}

/// Imports (name, text) pairs as `--keep-routers` does, with new key servers at 192.0.2.10
/// and 192.0.2.11.
pub(crate) fn import_for_routers(
    files: &[(&str, &str)],
    routers: &[&str],
) -> Result<(ImportOutput, Vec<Router>), Vec<ImportNote>> {
    let sources = files.iter().map(|(name, text)| IosConfigFile { name, text });
    let parsed = |all: &[&str]| all.iter().map(|it| it.parse().expect("IPv4")).collect();
    let addresses = MigrationAddresses {
        key_servers: parsed(&["192.0.2.10", "192.0.2.11"]),
        routers: parsed(routers),
    };
    cisco_ios::convert_for_router_migration(&sources.collect::<Vec<_>>(), &addresses)
}

/// Imports `text` and asserts that the API server and the operator would accept the result.
pub(crate) fn import_and_validate(text: &str) -> (ImportOutput, Manifests) {
    let import = cisco_ios::convert(&[IosConfigFile { name: "x", text }]);
    let manifests = assert_valid(&import);
    (import, manifests)
}

/// Returns whether the first rule in `policy` that matches `packet` encrypts it.
pub(crate) fn encrypts(policy: &GroupPolicy, packet: &Rule) -> bool {
    let mut associations: Vec<_> = policy.security_associations.iter().collect();
    associations.sort_by_key(|association| association.order);
    let mut rules = associations.iter().flat_map(|association| &association.rules);
    let first =
        rules.find(|rule| operator_core::resources::rule_expansion::rule_covers(rule, packet));
    first.is_some_and(|rule| rule.action == Action::Permit)
}

/// Builds the key server policy of the first group in `manifests`.
pub(crate) fn first_group_policy(manifests: &Manifests) -> GroupPolicy {
    let validation = namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    let result = validation.groups.first().expect("a group");
    policy::build(result.outcome.as_ref().expect("accepted")).expect("a policy")
}

pub(crate) fn load(import: &ImportOutput) -> Manifests {
    let yaml = import.to_yaml();
    crds::load("result", &yaml).unwrap_or_else(|errors| panic!("{errors}\n{yaml}"))
}

/// Asserts that the import passes API server and operator validation and that every group's policy
/// builds. Returns the manifests.
pub(crate) fn assert_valid(import: &ImportOutput) -> Manifests {
    let manifests = load(import);
    let validation = namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    let rejections: Vec<String> = validation
        .rejections()
        // Allow a missing group if only members were imported, because groups are defined in key
        // server configurations.
        .filter(|rejection| {
            rejection.reason != RejectionReason::GroupNotFound || !manifests.groups.is_empty()
        })
        .map(ToString::to_string)
        .collect();
    assert!(rejections.is_empty(), "{rejections:#?}\n{}", import.to_yaml());
    for result in &validation.groups {
        let validated = result.outcome.as_ref().expect("rejections were checked above");
        policy::build(validated).unwrap_or_else(|error| panic!("{error}\n{}", import.to_yaml()));
    }
    manifests
}

/// Returns whether there is a note with this `severity` that contains `fragment` and refers to a
/// source line starting with `line`.
pub(crate) fn has_line_note(
    import: &ImportOutput,
    line: &str,
    severity: Severity,
    fragment: &str,
) -> bool {
    import.notes.iter().any(|note| {
        // Skip notes that apply to a whole file.
        if note.line == 0 {
            return false;
        }
        let text = read_sample(&note.source);
        let source_line =
            note.line.checked_sub(1).and_then(|index| text.lines().nth(index)).unwrap_or_default();
        source_line.trim().starts_with(line)
            && note.severity == severity
            && note.message.contains(fragment)
    })
}

/// Asserts that the import has a note with the given source line prefix, severity and message
/// fragment.
macro_rules! assert_noted {
    ($import:expr, $line:expr, $weight:ident, $words:expr) => {
        assert!(
            $crate::import_cisco_ios::support::has_line_note(
                &$import,
                $line,
                kubectl_getvpn::import::cisco_ios::Severity::$weight,
                $words
            ),
            "no {:?} about {:?} with {:?} in {:#?}",
            kubectl_getvpn::import::cisco_ios::Severity::$weight,
            $line,
            $words,
            $import.notes
        )
    };
}

pub(crate) use assert_noted;
