//! Tests of the CEL rules for names and references.

use serde_json::json;

use crate::support::{group, member, security_association, with_field};
use crate::{case, run, run_update};

#[test]
fn group_ref_is_immutable() {
    for old in [security_association(), member()] {
        run_update(
            "groupRef name is immutable",
            &old,
            &old,
            &with_field(&old, "/spec/groupRef/name", json!("other")),
            &["spec.groupRef: is immutable"],
        );
    }
}

#[test]
fn links_need_a_site_and_valid_names() {
    let site = |name: &str| ("/spec/site", json!({ "name": name, "networks": ["10.1.0.0/16"] }));
    let links = |name: &str| {
        let link = json!({ "name": name, "networks": ["10.2.0.0/16"], "addresses": ["192.0.2.1:1"], "caBundle": "-----BEGIN CERTIFICATE-----" });
        ("/spec/links", json!([link]))
    };
    let valid = [site("west"), links("east")];
    let with = |pointer, value| [site("west"), links("east"), (pointer, value)];
    for address in
        ["192.0.2.1", "192.0.2.1:0", "a.example:65536", "fd00::1:10252", "https://a.example:1"]
    {
        run(vec![case(
            "link address",
            &group(),
            &with(
                "/spec/links/0/addresses",
                json!(["[fd00::1]:10252", "k8s-1.elb.eu-west-1.amazonaws.com:65535"]),
            ),
            &with("/spec/links/0/addresses", json!([address])),
            &[
                "spec.links: each of `addresses` must have the form IP:PORT, [IPV6]:PORT or HOST:PORT",
            ],
        )]);
    }
    for network in ["10.0.0.0/8", "10.1.2.0/24"] {
        run(vec![case(
            "link networks",
            &group(),
            &with("/spec/links/0/networks", json!(["10.0.0.0/16", "fd00::/8"])),
            &with("/spec/links/0/networks", json!(["10.2.0.0/16", network])),
            &["spec.links: `networks` must not overlap with `site.networks`"],
        )]);
    }
    run(vec![
        case(
            "links need a site",
            &group(),
            &valid,
            &[links("east")],
            &["spec.site: must be set when `links` is set"],
        ),
        case(
            "link to itself",
            &group(),
            &valid,
            &[site("west"), links("west")],
            &["spec.links: must not have an entry with the name of `site`"],
        ),
        case(
            "link CA",
            &group(),
            &valid,
            &with("/spec/links/0/caBundle", json!("x")),
            &[
                "spec.links: `caBundle` must be a certificate in PEM, as `kubectl getvpn link add --dry-run` prints it",
            ],
        ),
        case(
            "site name",
            &group(),
            &valid,
            &[site("West")],
            &[
                "spec.site.name: must start with a letter and contain only lower-case letters, digits and '-'",
            ],
        ),
        case(
            "link name",
            &group(),
            &valid,
            &[site("west"), links("east.1")],
            &[
                "spec.links[0].name: must start with a letter and contain only lower-case letters, digits and '-'",
            ],
        ),
    ]);
}

#[test]
fn object_names_have_length_and_format_limits() {
    let at_limit = "a".repeat(49);
    let too_long = "a".repeat(50);
    run(vec![
        case(
            "group name length",
            &group(),
            &[("/metadata/name", json!(at_limit))],
            &[("/metadata/name", json!(too_long))],
            &["metadata.name: name must be no more than 49 characters"],
        ),
        case(
            "group name format",
            &group(),
            &[("/metadata/name", json!("branch-2"))],
            &[("/metadata/name", json!("2-branch"))],
            &[
                "metadata.name: name must start with a letter and contain only lower-case letters, digits and '-'",
            ],
        ),
        case(
            "SecurityAssociation name format",
            &security_association(),
            &[("/metadata/name", json!("a".repeat(63)))],
            &[("/metadata/name", json!("web.v2"))],
            &[
                "metadata.name: name must be no more than 63 characters, start with a letter and contain only lower-case letters, digits and '-'",
            ],
        ),
        case(
            "GroupMember name length",
            &member(),
            &[("/metadata/name", json!("a".repeat(63)))],
            &[("/metadata/name", json!("a".repeat(64)))],
            &[
                "metadata.name: name must be no more than 63 characters, start with a letter and contain only lower-case letters, digits and '-'",
            ],
        ),
    ]);
}

#[test]
fn only_group_member_may_reference_another_namespace() {
    let from = json!({ "groupRef": { "name": "host" } });
    let mut guest = with_field(&group(), "/spec/keyServersFrom", from);
    let spec = guest["spec"].as_object_mut().expect("a spec");
    spec.remove("keyServers");
    spec.insert("identity".to_owned(), json!("DistinguishedName"));
    let authorization = json!({ "mode": "Certificate", "subjects": ["CN=*"] });
    spec.insert("authorization".to_owned(), authorization);
    run(vec![
        case(
            "SecurityAssociation references a local group",
            &security_association(),
            &[],
            &[("/spec/groupRef/namespace", json!("platform"))],
            &[
                "spec.groupRef.namespace: may not be set: this object must be in the namespace of the group that it names",
            ],
        ),
        case(
            "keyServersFrom references a local group",
            &guest,
            &[],
            &[("/spec/keyServersFrom/groupRef/namespace", json!("platform"))],
            &[
                "spec.keyServersFrom.groupRef.namespace: may not be set: this object must be in the namespace of the group that it names",
            ],
        ),
    ]);
    let old = with_field(&member(), "/spec/groupRef/namespace", json!("platform"));
    run_update(
        "groupRef namespace is immutable",
        &old,
        &old,
        &member(),
        &["spec.groupRef: is immutable"],
    );
}
