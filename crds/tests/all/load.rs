//! Tests of manifest loading: defaults are applied, and every error is reported with its location.

use crds::load;
use crds::v1alpha1::{Direction, Encryption, FailureMode};

const GROUP: &str = "\
apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata:
  name: voice
spec:
  groupID: 1
  keyServers: {}
";

const ASSOCIATION: &str = "\
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata:
  name: rtp
spec:
  groupRef: { name: voice }
  order: 100
  rules:
    - name: all
      action: Permit
      source: 10.0.0.0/8
      destination: 10.0.0.0/8
";

fn load_errors(text: &str) -> Vec<String> {
    load("vpn.yaml", text)
        .expect_err("the file should be invalid")
        .0
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn applies_defaults() {
    let manifests = load("vpn.yaml", &format!("# a comment\n---\n{GROUP}---\n{ASSOCIATION}---\n"))
        .expect("a valid file");
    assert_eq!((manifests.len(), manifests.is_empty()), (2, false));
    let group = &manifests.groups[0].spec;
    assert_eq!(group.key_servers.as_ref().map(|key_servers| key_servers.replicas), Some(3));
    assert_eq!(group.direction, Direction::Bidirectional);
    assert_eq!((group.traffic.sender_id_bits, group.traffic.prestaged_keys), (24, 1));
    assert_eq!(group.registration.proposals.len(), 3);
    assert_eq!(manifests.security_associations[0].spec.transform.encryption, Encryption::Aes256Gcm);
}

#[test]
fn treats_null_as_absent_and_whole_floats_as_integers() {
    let more =
        "  description:\n  direction: null\n  traffic: ~\n  rekey: { kekLifetimeSeconds: 3.6e3 }\n";
    let text = GROUP.replace("groupID: 1", "groupID: 1.0") + more;
    let text = text.replace("name: voice", "name: voice\n  annotations:");
    let found = load("vpn.yaml", &text).expect("a file that the API server accepts should load");
    let plain = GROUP.to_owned() + "  rekey: { kekLifetimeSeconds: 3600 }\n";
    let plain = load("vpn.yaml", &plain).expect("a valid file");
    assert_eq!(found.groups[0].spec, plain.groups[0].spec);
    let missing = load_errors(&GROUP.replace("groupID: 1", "groupID:"));
    assert!(missing[0].contains("groupID: is required"), "{missing:?}");
    for (invalid, expected) in [("1.5", "not a number"), ("0100", "octal")] {
        let found = load_errors(&GROUP.replace("groupID: 1", &format!("groupID: {invalid}")));
        assert!(found[0].contains("must be an integer"), "{found:?}");
        assert!(found[0].contains(expected), "{found:?}");
    }
}

#[test]
fn schema_and_serde_defaults_agree() {
    let manifests = load("vpn.yaml", &format!("{GROUP}---\n{ASSOCIATION}")).expect("a valid file");
    let typed = serde_json::from_value(crate::support::group()).expect("a group");
    assert_eq!(
        manifests.groups[0],
        crds::v1alpha1::GetVpnGroup { status: manifests.groups[0].status.clone(), ..typed }
    );
    let member = serde_json::from_value::<crds::v1alpha1::GroupMember>(crate::support::member())
        .expect("a member");
    assert_eq!(member.spec.failure_mode, FailureMode::FailClosed);
    assert_eq!(member.spec.interfaces, ["eth0"]);
}

#[test]
fn reports_line_of_malformed_yaml() {
    let found = load_errors("apiVersion: getvpn.dev/v1alpha1\nkind: [GetVpnGroup\nmetadata: {}\n");
    assert_eq!(found.len(), 1);
    assert!(found[0].starts_with("vpn.yaml:"), "{found:?}");
    assert!(found[0].contains("malformed YAML"), "{found:?}");
    let copied = load_errors(&GROUP.replace("kind: ", "kind:\u{a0}"));
    assert!(copied[0].contains("non-breaking space"), "{copied:?}");
    let twice = load_errors(&GROUP.replace("  groupID: 1\n", "  groupID: 1\n  groupID: 2\n"));
    assert!(twice[0].starts_with("vpn.yaml:7: malformed YAML"), "{twice:?}");
}

#[test]
fn a_file_may_have_ten_thousand_documents() {
    let documents = |count: usize| load_errors(&"--- 1\n".repeat(count)).pop();
    assert!(
        documents(10_000)
            .is_some_and(|it| it.contains("document 10000: a manifest must be an object"))
    );
    let error = documents(10_001).expect("an error");
    assert!(error.ends_with(": file has more than 10000 documents; split the file"), "{error}");
    // The document limit is checked before parsing, so the syntax errors are not reported.
    let malformed = format!("kind: [\n{}", "---\nkind: [\n".repeat(10_000));
    let error = load_errors(&malformed).pop().expect("an error");
    assert!(error.starts_with("vpn.yaml:20000: file has more than 10000"), "{error}");
}

#[test]
fn suggests_similar_name_for_unknown_field() {
    assert_eq!(
        load_errors(&GROUP.replace("groupID: 1", "groupId: 1")),
        [
            "vpn.yaml:5: document 1 (GetVpnGroup voice): spec.groupID: is required",
            "vpn.yaml:6: document 1 (GetVpnGroup voice): spec.groupId: unknown field; did you mean `groupID`?",
        ]
    );
    assert_eq!(
        load_errors(&GROUP.replace("  name: voice", "  name: voice\n  label: {}")),
        [
            "vpn.yaml:5: document 1 (GetVpnGroup voice): metadata.label: unknown field; did you mean `labels`?"
        ]
    );
    assert_eq!(
        load_errors(
            &ASSOCIATION.replace("      action: Permit", "      action: Permit\n      colour: red")
        ),
        ["vpn.yaml:11: document 1 (SecurityAssociation rtp): spec.rules[0].colour: unknown field"]
    );
}

#[test]
fn lists_supported_values_for_unknown_kind_or_version() {
    assert_eq!(
        load_errors(&GROUP.replace("kind: GetVpnGroup", "kind: Secret")),
        [
            "vpn.yaml:2: document 1 (Secret voice): kind: 'Secret' is not supported; must be one of 'GetVpnGroup', 'SecurityAssociation', 'GroupMember'"
        ]
    );
    assert_eq!(
        load_errors(&GROUP.replace("v1alpha1", "v1")),
        [
            "vpn.yaml:1: document 1 (GetVpnGroup voice): apiVersion: 'getvpn.dev/v1' is not supported; must be 'getvpn.dev/v1alpha1'"
        ]
    );
    assert_eq!(
        load_errors("kind: GetVpnGroup\n"),
        ["vpn.yaml:1: document 1 (GetVpnGroup): apiVersion: is required"]
    );
}

#[test]
fn checks_types_ranges_and_lists_before_cel_rules() {
    for (from, to, expected) in [
        (
            "groupID: 1",
            "groupID: \"1\"",
            "vpn.yaml:6: document 1 (GetVpnGroup voice): spec.groupID: must be an integer, not a string",
        ),
        (
            "groupID: 1",
            "groupID: -1",
            "vpn.yaml:6: document 1 (GetVpnGroup voice): spec.groupID: must be between 0 and 2147483647, not -1",
        ),
        (
            "groupID: 1",
            "groupID: 1\n  direction: Both",
            "vpn.yaml:7: document 1 (GetVpnGroup voice): spec.direction: 'Both' is not supported; must be one of 'Bidirectional', 'ReceiveOnly'",
        ),
        (
            "keyServers: {}",
            "keyServers: { replicas: 9 }",
            "vpn.yaml:7: document 1 (GetVpnGroup voice): spec.keyServers.replicas: must be between 1 and 8, not 9",
        ),
        (
            "keyServers: {}",
            "keyServers:\n    priorities:\n      - { ordinal: 0, priority: 1 }\n      - { ordinal: 0, priority: 2 }",
            "vpn.yaml:10: document 1 (GetVpnGroup voice): spec.keyServers.priorities[1]: is in the list twice",
        ),
        (
            "keyServers: {}",
            "keyServers: {}\n  traffic: { senderIDBits: 9 }",
            "vpn.yaml:8: document 1 (GetVpnGroup voice): spec.traffic.senderIDBits: 9 is not supported; must be one of 8, 12, 16, 24, 32",
        ),
        (
            "  name: voice",
            "  name: voice\n  annotations: { lab.getvpn.dev/members: 4 }",
            "vpn.yaml:5: document 1 (GetVpnGroup voice): metadata.annotations[lab.getvpn.dev/members]: must be a string, not a number; put it in quotes",
        ),
        (
            "  name: voice",
            "  labels: {}",
            "vpn.yaml:3: document 1 (GetVpnGroup): metadata.name: is required",
        ),
    ] {
        assert_eq!(load_errors(&GROUP.replace(from, to)), [expected]);
    }
}

#[test]
fn reports_line_of_cel_violation() {
    assert_eq!(
        load_errors(&format!(
            "{GROUP}---\n{}",
            ASSOCIATION.replace("source: 10.0.0.0/8", "source: 10.0.0.1/8")
        )),
        [
            "vpn.yaml:19: document 2 (SecurityAssociation rtp): spec.rules[0].source: must be a CIDR without host bits, for example '10.0.0.0/8'"
        ]
    );
    assert_eq!(
        load_errors(&GROUP.replace("  keyServers: {}\n", "")),
        [
            "vpn.yaml:5: document 1 (GetVpnGroup voice): spec: exactly one of `keyServers`, `keyServersFrom` or `externalKeyServers` must be set"
        ]
    );
}

#[test]
fn reports_errors_from_all_documents() {
    let found = load_errors(&format!(
        "{}---\n{}",
        GROUP.replace("groupID: 1", "groupID: -1"),
        ASSOCIATION.replace("order: 100", "order: 0")
    ));
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains("document 1") && found[1].contains("document 2"), "{found:?}");
}

/// `kubectl get -o yaml` prints multiple objects as a `List`.
#[test]
fn loads_list_items_as_documents() {
    let item = |text: &str| format!("- {}\n", text.trim_end().replace('\n', "\n  "));
    let list = |group: &str| {
        let items = [item(group), item(ASSOCIATION)].concat();
        format!("apiVersion: v1\nitems:\n{items}kind: List\nmetadata:\n  resourceVersion: \"\"\n")
    };
    let manifests = load("vpn.yaml", &list(GROUP)).expect("a valid file");
    let objects = (manifests.groups.len(), manifests.security_associations.len());
    assert_eq!(objects, (1, 1));
    assert_eq!(
        load_errors(&list(&GROUP.replace("groupID: 1", "groupId: 1"))),
        [
            "vpn.yaml:7: document 1 (GetVpnGroup voice): items[0].spec.groupID: is required",
            "vpn.yaml:8: document 1 (GetVpnGroup voice): items[0].spec.groupId: unknown field; did you mean `groupID`?",
        ]
    );
}

#[test]
fn rejects_duplicate_objects_and_empty_files() {
    assert_eq!(
        load_errors(&format!("{GROUP}---\n{GROUP}")),
        [
            "vpn.yaml:12: document 2 (GetVpnGroup voice): metadata.name: duplicate object: document 1 has the same kind and name"
        ]
    );
    for empty in ["", "# nothing\n", "---\n---\n"] {
        assert_eq!(
            load_errors(empty),
            [
                "vpn.yaml: file contains no document; must contain at least one 'GetVpnGroup', 'SecurityAssociation', 'GroupMember'"
            ]
        );
    }
    assert_eq!(
        load_errors("- a\n- b\n"),
        [
            "vpn.yaml:1: document 1: a manifest must be an object with `apiVersion`, `kind`, `metadata` and `spec`"
        ]
    );
}
