//! Tests that one large Service affects only itself.

use crds::feed::{FeedState, Frontend};
use operator_core::pods::services::ServiceCatalog;

use super::*;

#[test]
fn a_service_beyond_the_budget_is_blocked_and_the_others_stay() {
    let ports: Vec<_> =
        (1..=700).map(|it| json!({ "name": format!("p{it}"), "port": it })).collect();
    let external: Vec<_> = (0..700).map(|it| format!("198.18.{}.{}", it / 250, it % 250)).collect();
    let wide = json!({ "clusterIPs": ["10.96.0.8"], "externalIPs": external, "ports": ports });
    let services = [service("a-wide", wide), service("web", json!({}))];
    let slices = ["a-wide", "web"].map(|name| {
        let mut slice = slice(name, json!([{ "addresses": ["10.244.0.3", "10.244.0.4"] }]));
        slice.metadata.namespace = Some("shop".to_owned());
        slice
    });
    let mut feed = FeedState {
        members: [address("10.244.0.3"), address("10.244.0.4")].into(),
        ..FeedState::default()
    };
    feed.apply(&ServiceCatalog::new(&services, &slices, &[].into()).refresh(&feed));
    let mut ports: Vec<_> = feed.ports.values().collect();
    ports.sort_by_key(|it| it.frontends.len());
    let [web, wide] = ports[..] else { panic!("{} ports", ports.len()) };
    assert_eq!(web.endpoints.len(), 1, "only an endpoint's first address counts");
    assert!(wide.endpoints.is_empty() && wide.frontends.len() == 701);
    assert!(wide.frontends.iter().all(|it| it.port == Frontend::ALL_PORTS));
}

#[test]
fn each_limit_of_the_budget_applies_by_itself() {
    for (ports, endpoints, fits) in [(20_000, 5, true), (20_001, 1, false), (1000, 101, false)] {
        let ports = (1..=ports).map(|it| json!({ "name": format!("p{it}"), "port": it }));
        let spec = json!({ "clusterIPs": ["10.96.0.8"], "ports": ports.collect::<Vec<_>>() });
        let endpoints =
            (1..=endpoints).map(|it| json!({ "addresses": [format!("10.244.0.{it}")] }));
        let mut slice = slice("large", endpoints.collect());
        slice.metadata.namespace = Some("shop".to_owned());
        let mut feed =
            FeedState { members: [address("10.244.0.1")].into(), ..FeedState::default() };
        let large = service("large", spec);
        feed.apply(&ServiceCatalog::new(&[large], &[slice], &[].into()).refresh(&feed));
        let mut frontends = feed.ports.values().flat_map(|it| &it.frontends);
        assert_eq!(frontends.all(|it| it.port != Frontend::ALL_PORTS), fits);
    }
}
