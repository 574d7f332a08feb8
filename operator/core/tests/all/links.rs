//! Tests the checks of a link's declaration, and of what the other site sends.

use crds::link::Scope;
use crds::v1alpha1::{Cidr, Link, LinkStatus, Site};
use operator_core::link::identity::{find_by_ca, find_namesake};
use operator_core::link::key_servers::Access;
use operator_core::link::site_state::{MAX_RESPONSE_BYTES, SiteResponse, SiteState};
use operator_core::link::validation::{LocalAddresses, check_link};
use serde_json::{Value, json};

use crate::index::parse;

fn link(name: &str, network: &str) -> Link {
    let addresses = vec!["192.0.2.1:10252".to_owned()];
    Link::new(name, vec![Cidr(network.to_owned())], addresses, "CA")
}

#[test]
fn a_link_is_refused_for_each_kind_of_overlap() {
    let site = Site::new("west", vec![Cidr("10.1.0.0/16".to_owned())]);
    let local = LocalAddresses {
        nodes: vec![[10, 4, 0, 1].into()],
        services: vec![parse(json!("10.5.0.0/16"))],
        hosts: vec![parse(json!("10.6.7.0/24"))],
    };
    let others = [link("north", "10.3.0.0/16"), link("east", "10.2.0.0/17")];
    let check = |link| check_link(&site, &link, &others, &local);
    assert_eq!(check(link("east", "10.2.0.0/16")), Ok(()));
    for (name, network, cause) in [
        ("west", "10.2.0.0/16", "both sites have the name"),
        ("east", "10.0.0.0/15", "the pod network of `west`"),
        ("east", "10.3.1.0/24", "the pod network of `north`"),
        ("east", "10.4.0.0/16", "a node of `west`"),
        ("east", "10.5.0.0/16", "the Service network of `west`"),
        ("east", "10.6.0.0/16", "a host of `west`"),
    ] {
        let message = check(link(name, network)).expect_err(cause);
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn a_site_can_claim_only_its_own_addresses() {
    let scope = Scope::new(parse(json!(["10.1.0.0/16"])), parse(json!(["10.2.0.0/16"])));
    let servers =
        |address| json!({ "addresses": [address], "identity": "a", "caBundle": "", "origin": "b" });
    let honest = json!({
        "operators": ["10.2.0.1"],
        "members": { "10.2.0.2": "shop/web" },
        "gatewayNetworks": ["10.2.8.0/24"],
        "probeTargets": ["10.2.0.2"],
        "endpoints": { "shop/web:80/TCP": ["10.2.0.2:80"] },
        "keyServers": servers("10.2.0.3"),
        "registrants": { "caBundle": "", "namespaces": ["shop"] },
    });
    assert!(!parse::<SiteState>(honest.clone()).remove_foreign_items(&scope));
    for (field, foreign) in [
        ("operators", json!(["169.254.169.254"])),
        ("members", json!({ "10.1.0.2": "shop/web" })),
        ("members", json!({ "10.2.0.2": "shop/web\n" })),
        ("gatewayNetworks", json!(["10.0.0.0/8"])),
        ("probeTargets", json!(["10.3.0.2"])),
        ("endpoints", json!({ "shop/web:80/TCP": ["10.1.0.2:80"] })),
        ("endpoints", json!({ "x".repeat(141): ["10.2.0.2:80"] })),
        ("publicPorts", json!([{ "name": "`; rm" }])),
        (
            "inboundFlows",
            json!([{ "client": "", "server": "10.1.0.2", "protocolNumber": 6, "port": 1 }]),
        ),
        ("keyServers", servers("10.1.0.3")),
        ("registrants", json!({ "caBundle": "", "namespaces": ["*"] })),
    ] {
        let mut sent = honest.clone();
        sent[field] = foreign;
        let mut state: SiteState = parse(sent.clone());
        assert!(state.remove_foreign_items(&scope), "{field}");
        sent.as_object_mut().and_then(|fields| fields.remove(field));
        assert_eq!(state, parse(sent), "{field}");
    }
}

#[test]
fn a_link_admits_the_namespaces_that_each_site_allows() {
    let site = Site::new("east", Vec::new());
    let mut status =
        LinkStatus::new(site, link("west", "10.1.0.0/16"), parse(json!("2026-01-01T00:00:00Z")));
    let members = |namespaces: Value| {
        Some(parse(json!({ "caBundle": "", "namespaces": namespaces, "evicted": ["old.shop"] })))
    };
    status.local_members = members(Value::Null);
    assert_eq!(Access::new(&status), None);
    status.remote_members = members(json!(["shop"]));
    let access = Access::new(&status).expect("both sites are known");
    for (identity, is_allowed) in [
        ("web.any.east.site.getvpn", true),
        ("web.shop.west.site.getvpn", true),
        ("web.workshop.west.site.getvpn", false),
        ("web.shop.north.site.getvpn", false),
        ("web.shop.member.getvpn", false),
    ] {
        assert_eq!(access.allows(identity), is_allowed, "{identity}");
    }
    assert!(access.evicted.contains("FQDN:old.shop.west.site.getvpn"));
}

#[test]
fn abandoning_a_link_applies_only_to_the_generation_that_removes_it() {
    for (generation, expected) in [(4, true), (5, false)] {
        let annotations =
            json!({ "getvpn.dev/abandon-link": "east", "getvpn.dev/abandon-link-generation": "4" });
        let group = parse(json!({
            "metadata": { "name": "cluster", "generation": generation, "annotations": annotations },
            "spec": { "groupID": 7 },
        }));
        assert_eq!(operator_core::link::is_abandoned(&group, "east"), expected);
    }
}

#[test]
fn a_cluster_is_known_by_any_ca_that_its_link_trusts() {
    let pem = |text| format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
    let entry = |ca| Link::new("prod", Vec::new(), Vec::new(), pem(ca));
    let mut status = LinkStatus::new(
        Site::new("west", Vec::new()),
        entry("AAAA"),
        parse(json!("2026-01-01T00:00:00Z")),
    );
    status.renewed_ca_bundle = Some(pem("BBBB") + &pem("CCCC"));
    for (declared, ca, is_same) in [
        (Some("AAAA"), "AA\r\nAA", true),
        (Some("AAAA"), "CCCC", true),
        (Some("AAAA"), "DDDD", false),
        // The link is being removed.
        (None, "CCCC", true),
        (None, "DDDD", false),
        // The operator has not seen the new entry yet.
        (Some("DDDD"), "CCCC", false),
    ] {
        let group = parse(json!({
            "metadata": {}, "spec": { "groupID": 7, "links": Vec::from_iter(declared.map(entry)) },
            "status": { "links": [status] },
        }));
        assert_eq!(find_by_ca(&group, &pem(ca)).is_some(), is_same, "{declared:?} {ca}");
        assert_eq!(find_namesake(&group, "prod", &pem(ca)).is_none(), is_same);
        assert_eq!(find_namesake(&group, "other", &pem(ca)), None);
    }
}

/// Returns a response whose state has `field`, with `count` items between `open` and `close`.
fn fill(field: &str, [open, close]: [&str; 2], count: usize, item: fn(usize) -> String) -> Vec<u8> {
    let items: Vec<_> = (0..count).map(item).collect();
    format!(r#"{{"revision":"1","state":{{"{field}":{open}{}{close}}}}}"#, items.join(",")).into()
}

#[test]
fn the_costliest_responses_fit_into_a_fraction_of_the_operators_memory() {
    let scope = Scope::new(parse(json!(["10.1.0.0/16"])), parse(json!(["10.2.0.0/15"])));
    let (list, map) = (["[", "]"], ["{", "}"]);
    let member = |index| {
        let address = std::net::Ipv4Addr::from_bits(0x0a02_0000 + index as u32);
        format!(r#""{address}":"shop/{}""#, "x".repeat(226))
    };
    let names = [r#"{"caBundle":"","evicted":["#, "]}"];
    for (body, is_accepted) in [
        (fill("networks", list, 2_000_000, |_| r#""""#.to_owned()), false),
        (fill("registrants", names, 2_000_000, |_| r#""""#.to_owned()), false),
        (fill("caBundle", ["\"", "\""], 1, |_| "x".repeat(MAX_RESPONSE_BYTES)), false),
        (fill("networks", list, 131_000, |_| format!("{:?}", "x".repeat(60))), true),
        (fill("publicPorts", list, 65_000, |_| "{}".to_owned()), true),
        (fill("endpoints", map, 65_000, |index| format!(r#""{index}":["10.2.0.1:1"]"#)), true),
        (fill("members", map, 32_768, member), true),
    ] {
        let mut state = None;
        let used = allocation_counter::measure(|| {
            state = SiteResponse::parse(&body).ok().and_then(|response| response.state);
            state.as_mut().map(|state| state.remove_foreign_items(&scope));
        });
        let start = String::from_utf8_lossy(&body[..48]);
        assert_eq!(state.is_some(), is_accepted, "{start}");
        // The chart gives the operator 256 MiB, and a group can have seven links.
        assert!(used.bytes_max < 40 << 20 && used.bytes_current < 12 << 20, "{start}: {used:?}");
    }
}
