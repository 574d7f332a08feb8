use super::*;

const GOOD: &str = r#"
name: m-1
interfaces: [eth0]
tunDevice: getvpn0
identity: { type: FQDN, value: m-1.member.getvpn }
failureMode: FailClosed
allowClear:
- { name: ssh, protocol: TCP, sourcePorts: ["22"] }
groups:
- groupID: 1234
  keyServers: ["172.20.0.2:848", "172.20.1.2:848"]
  keyServerIdentities: [ { type: FQDN, value: "*.keyserver.getvpn" } ]
  authentication: { preSharedKeyFile: psk.key }
  bypass:
  - { name: nfs, protocol: TCP, destination: 10.9.0.0/16, destinationPorts: [2049, "100-200"] }
  direction: Inherit
"#;

fn error_after_replacing(from: &str, to: &str) -> String {
    assert!(GOOD.contains(from), "the test replaces nothing");
    Config::parse(&GOOD.replace(from, to), Path::new("m.yaml"))
        .expect_err("must be refused")
        .to_string()
}

#[test]
fn accepts_valid_file_and_applies_defaults() {
    let config = Config::parse(GOOD, Path::new("m.yaml")).expect("valid");
    assert_eq!(config.ike.port, 848);
    assert_eq!(config.network.mark, 0x47);
    assert_eq!(config.control_socket(), Path::new("/run/getvpn/m-1.sock"));
    assert_eq!(config.groups[0].direction, MemberDirection::Inherit);
    assert_eq!(config.local_interface, None);
    assert_eq!(config.groups[0].nat_traversal, NatTraversal::Auto);
}

#[test]
fn a_pod_accepts_multicast_copies_before_it_sends_any() {
    let config = Config::parse(GOOD, Path::new("m.yaml")).expect("valid");
    let accepts = |is_pod| config.multicast_replication(is_pod).accepts_copies;
    assert_eq!((accepts(true), accepts(false)), (true, false));
}

#[test]
fn only_an_explicit_mark_uses_all_bits() {
    for (network, mask) in [("{routingTable: 900}", 0xfff), ("{mark: 71}", u32::MAX)] {
        let config = Config::parse(&format!("{GOOD}\nnetwork: {network}\n"), Path::new("m.yaml"));
        assert_eq!(config.expect("valid").mark, Mark { value: 0x47, mask });
    }
}

#[test]
fn parses_local_interface_and_nat_traversal() {
    let text = GOOD
        .replace("interfaces: [eth0]", "interfaces: [eth0, net1]\nlocalInterface: net1")
        .replace("direction: Inherit", "natTraversal: Required");
    let config = Config::parse(&text, Path::new("m.yaml")).expect("valid");
    assert_eq!(config.local_interface.as_deref(), Some("net1"));
    assert_eq!(config.groups[0].nat_traversal, NatTraversal::Required);
}

#[test]
fn accepts_gdoi_and_rejects_options_it_does_not_support() {
    let names = "keyServerIdentities: [ { type: FQDN, value: \"*.keyserver.getvpn\" } ]";
    let text = GOOD.replace(names, "protocol: GDOI\n  groupAddress: 192.0.2.1");
    let config = Config::parse(&text, Path::new("m.yaml")).expect("valid");
    assert_eq!(config.groups[0].protocol, KeyProtocol::Gdoi);
    for (extra_field, field) in [
        (names, "keyServerIdentities[0].value"),
        ("proposals: [AES256GCM-SHA384-X25519]", "proposals"),
        ("natTraversal: Required", "natTraversal"),
        ("identity: { type: DistinguishedName, value: CN=a }", "identity.type"),
    ] {
        let message = error_after_replacing(names, &format!("protocol: GDOI\n  {extra_field}"));
        let start = format!("m.yaml: groups[0].{field}: with `protocol: GDOI`, ");
        assert!(message.starts_with(&start), "{message}");
    }
    let message = error_after_replacing("direction: Inherit", "groupAddress: 192.0.2.1");
    assert!(message.contains("groupAddress: requires `protocol: GDOI`"), "{message}");
    let message = error_after_replacing(names, "protocol: G-IKEv2");
    assert!(message.contains("must list at least one key server identity"), "{message}");
}

#[test]
fn parses_proposals_or_uses_defaults() {
    let config = Config::parse(GOOD, Path::new("m.yaml")).expect("valid");
    assert_eq!(parse_ike_proposals(&config.groups[0]), Ok(IkeProposal::DEFAULT.to_vec()));
    let parse_with = |list: &str| {
        let text =
            GOOD.replace("direction: Inherit", &format!("direction: Inherit\n  proposals: {list}"));
        Config::parse(&text, Path::new("m.yaml"))
    };
    let config = parse_with("[AES256GCM-SHA384-X25519]").expect("valid");
    assert_eq!(parse_ike_proposals(&config.groups[0]), Ok(vec![IkeProposal::DEFAULT[1]]));
    let wrong = parse_with("[AES256GCM-MD5-X25519]").expect_err("must be refused").to_string();
    assert!(wrong.contains("`AES256GCM-MD5-X25519`: invalid IKE proposal"), "{wrong}");
    let none = parse_with("[]").expect_err("must be refused").to_string();
    assert_eq!(none, "m.yaml: groups[0].proposals: must list 1 to 8 proposals, not 0");
}

#[test]
fn flows_expand_to_families_and_port_ranges() {
    let config = Config::parse(GOOD, Path::new("m.yaml")).expect("valid");
    let flows: Vec<String> =
        config.flows_allowed_before_registration().iter().map(ToString::to_string).collect();
    assert_eq!(
        flows,
        [
            "IPv4 any -> 10.9.0.0/16 protocol 6 destination ports 2049-2049",
            "IPv4 any -> 10.9.0.0/16 protocol 6 destination ports 100-200",
            "IPv4 any -> any protocol 6 source ports 22-22",
            "IPv6 any -> any protocol 6 source ports 22-22",
        ]
    );
}

#[test]
fn local_bypass_exclude_omits_bypass_before_registration() {
    let text =
        GOOD.replace("failureMode: FailClosed", "failureMode: FailClosed\nlocalBypass: Exclude");
    let config = Config::parse(&text, Path::new("m.yaml")).expect("valid");
    assert_eq!(config.flows_allowed_before_registration().len(), 2);
}

#[test]
fn unknown_field_error_includes_line() {
    let message = error_after_replacing("tunDevice: getvpn0", "tunDevise: getvpn0");
    assert!(message.starts_with("m.yaml: "), "{message}");
    assert!(message.contains("tunDevise"), "{message}");
    assert!(message.contains("line 4"), "{message}");
}

#[test]
fn yaml_syntax_error_includes_line() {
    let message = error_after_replacing("interfaces: [eth0]", "interfaces: [eth0");
    assert!(message.contains("line"), "{message}");
}

#[test]
fn invalid_value_errors_include_field_and_remedy() {
    let cases = [
        (
            "interfaces: [eth0]",
            "interfaces: []",
            "m.yaml: interfaces: must list 1 to 8 interfaces, not 0",
        ),
        (
            "interfaces: [eth0]",
            "interfaces: [eth0]\nlocalInterface: net1",
            "m.yaml: localInterface: `net1` must be one of `interfaces`",
        ),
        (
            "[\"172.20.0.2:848\", \"172.20.1.2:848\"]",
            "[]",
            "m.yaml: groups[0].keyServers: must list 1 to 8 key servers, not 0",
        ),
        (
            "groupID: 1234",
            "groupID: 2147483648",
            "m.yaml: groups[0].groupID: must be 0 to 2147483647, not 2147483648",
        ),
        (
            "{ preSharedKeyFile: psk.key }",
            "{}",
            "m.yaml: groups[0].authentication: set preSharedKeyFile or certificate",
        ),
        (
            "protocol: TCP, sourcePorts",
            "sourcePorts",
            "m.yaml: allowClear[0]: ports can only be set with `protocol: TCP`, `UDP` or `SCTP`",
        ),
        (
            "name: m-1\n",
            "name: m/1\n",
            "m.yaml: name: `m/1` must be 1 to 63 letters, digits, `-` or `_`",
        ),
        (
            "failureMode: FailClosed",
            "failureMode: FailOpen",
            "m.yaml: allowClear: has no effect with `failureMode: FailOpen`; remove one of the two",
        ),
    ];
    for (from, to, expected) in cases {
        assert_eq!(error_after_replacing(from, to), expected);
    }
}

#[test]
fn rejects_invalid_port_or_protocol() {
    assert!(
        error_after_replacing("\"22\"", "\"22x\"").contains("`22x` is not a port or port range")
    );
    assert!(
        error_after_replacing("protocol: TCP, destination", "protocol: TPC, destination")
            .contains("protocol `TPC` is unknown")
    );
}

#[test]
fn missing_file_error_includes_path() {
    let error = Config::load(Path::new("no-such-file.yaml")).expect_err("absent");
    assert!(error.to_string().starts_with("no-such-file.yaml: cannot be read: "));
}
