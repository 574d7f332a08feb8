use super::*;

fn build_sites(annotations: &[(u16, &str)]) -> Result<Vec<Site>, String> {
    let names: Vec<String> = (1..=4).map(|number| format!("m-{number}")).collect();
    let mut nodes = vec![("ks-0", NodeAddresses::for_key_server(0))];
    nodes.extend(
        (1..).zip(&names).map(|(number, name)| (name.as_str(), NodeAddresses::for_member(number))),
    );
    let specs: Vec<GatewaySpec<'_>> = annotations
        .iter()
        .map(|(number, annotation)| GatewaySpec {
            member: &names[usize::from(*number) - 1],
            addresses: NodeAddresses::for_member(*number),
            annotation,
        })
        .collect();
    parse_sites(&specs, &nodes).map_err(|error| error.to_string())
}

#[test]
fn site_listed_by_two_members_has_both_as_gateways() {
    let sites = build_sites(&[(1, "paris=10.101.0.0/24"), (2, "paris=10.101.0.0/24, ks-0")])
        .expect("sites");
    assert_eq!(sites.len(), 2);
    assert_eq!(sites[0].addresses.ipv4.to_string(), "10.101.0.10");
    assert_eq!(sites[0].addresses.ipv6.to_string(), "fd00:2:1::10");
    let inner = |site: &Site| -> Vec<String> {
        site.gateways
            .iter()
            .map(|gateway| format!("{} {}", gateway.member, gateway.inner.0))
            .collect()
    };
    assert_eq!(inner(&sites[0]), ["m-1 10.101.0.1", "m-2 10.101.0.2"]);
    // A key server behind a member keeps its address and its default gateway address.
    assert_eq!(inner(&sites[1]), ["m-2 172.20.0.1"]);
    assert_eq!(sites[1].addresses, NodeAddresses::for_key_server(0));
}

#[test]
fn nested_site_is_routed_through_both_gateways() {
    let sites = build_sites(&[(3, "m-4"), (4, "rome=10.104.0.0/24")]).expect("sites");
    let descriptions: Vec<String> = compute_site_routes(&sites)
        .iter()
        .map(|route| {
            format!(
                "{} at {} by {}",
                route.site.name,
                route.router.unwrap_or("core"),
                route.next_hop.ipv4
            )
        })
        .collect();
    assert_eq!(
        descriptions,
        ["m-4 at core by 10.1.3.2", "rome at m-3 by 10.1.4.2", "rome at core by 10.1.3.2",]
    );
    assert_eq!(Vec::from_iter(find_upstream_gateways(&sites, "rome")), ["m-3", "m-4"]);
    assert!(find_upstream_gateways(&sites, "m-3").is_empty());
}

#[test]
fn rejects_invalid_annotations_with_helpful_errors() {
    for (annotations, problem) in [
        (&[(1, "paris")][..], "`paris` is not a node of this lab"),
        (&[(1, "paris=10.1")], "expected a value such as `paris=10.101.0.0/24`"),
        (&[(1, "Paris=10.101.0.0/24")], "must begin with a name"),
        (&[(1, "paris=10.101.0.0/31")], "is too small"),
        (&[(1, "paris=fd00:9::/64")], "needs an IPv4 network as well"),
        (&[(1, "ks-0=10.101.0.0/24")], "to an existing node"),
        (&[(1, "paris=10.1.2.0/24")], "the networks of `paris` and `m-2` overlap"),
        (&[(1, "paris=10.101.0.0/24"), (2, "paris=10.102.0.0/24")], "another IPv4 network"),
        (&[(1, "m-2"), (2, "m-1")], "is behind itself"),
    ] {
        let error = build_sites(annotations).expect_err(problem);
        assert!(error.contains(problem), "{error}");
    }
}
