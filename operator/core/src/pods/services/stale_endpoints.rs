//! Finds endpoints that have outlived their pods. The EndpointSlice controller can lag by a minute
//! after an outage of the API server.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::is_serving;
use crate::objects::labels;

const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// Returns the endpoints that still get traffic, although no pod or node `in_use` has their address.
/// Ignores slices of other controllers, which can list any address.
pub fn find_stale_endpoints<'a>(
    slices: impl IntoIterator<Item = &'a EndpointSlice>,
    in_use: &BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    slices
        .into_iter()
        .filter(|it| labels::get(&it.metadata, MANAGED_BY_LABEL) == Some(CONTROLLER))
        .flat_map(|it| &it.endpoints)
        .filter(|it| is_serving(it))
        .filter_map(|it| it.addresses.first()?.parse().ok())
        .filter(|it| !in_use.contains(it))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_serving_endpoint_of_the_controller_can_be_stale() {
        let slice = |(host, controller, ready): (u8, &str, bool)| {
            let endpoint = json!({ "addresses": [format!("10.0.0.{host}")], "conditions": { "ready": ready } });
            let metadata = json!({ "labels": { MANAGED_BY_LABEL: controller } });
            let slice =
                json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": [endpoint] });
            serde_json::from_value(slice).expect("a slice")
        };
        let slices = [
            (1, CONTROLLER, true),
            (2, CONTROLLER, true),
            (3, CONTROLLER, false),
            (4, "other", true),
        ];
        let only = |host| BTreeSet::from([IpAddr::from([10, 0, 0, host])]);
        assert_eq!(find_stale_endpoints(&slices.map(slice), &only(1)), only(2));
    }
}
