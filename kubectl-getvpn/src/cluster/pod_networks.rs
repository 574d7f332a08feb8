//! Finds the networks from which a cluster's pods get their addresses.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use operator_core::objects::list_utils::{array_items, join};
use operator_core::pods::node_context::pod_networks;
use operator_core::resources::group_member::pods::pod_ip_addresses;
use serde_json::Value;

use super::connection::Connection;
use super::error::ClusterError;
use super::hosts::list_nodes;

type Parser = fn(&Value) -> Vec<IpNet>;

/// The name, the API path and the parser of each source. A network plugin with its own pools ignores
/// what Kubernetes has been told, so those come first.
const SOURCES: [(&str, &str, Parser); 6] = [
    ("Calico's IPPools", "/apis/crd.projectcalico.org/v1/ippools", parse_calico),
    (
        "ConfigMap cilium-config",
        "/api/v1/namespaces/kube-system/configmaps/cilium-config",
        parse_cilium,
    ),
    ("OpenShift's Network", "/apis/config.openshift.io/v1/networks/cluster", parse_openshift),
    (
        "ConfigMap kubeadm-config",
        "/api/v1/namespaces/kube-system/configmaps/kubeadm-config",
        parse_kubeadm,
    ),
    (
        "ConfigMap kube-proxy",
        "/api/v1/namespaces/kube-system/configmaps/kube-proxy",
        parse_kube_proxy,
    ),
    (
        "the flag --cluster-cidr",
        "/api/v1/namespaces/kube-system/pods?limit=3&labelSelector=component+in+(kube-controller-manager,kube-proxy)",
        parse_flags,
    ),
];

pub struct PodNetworks {
    pub networks: Vec<IpNet>,
    /// `None` if they are a guess.
    source: Option<&'static str>,
}

impl PodNetworks {
    /// `operator` is a connection to the operator's namespace. Its pods show whether a setting is
    /// in use.
    pub async fn find(operator: &Connection) -> Result<Self, ClusterError> {
        let pods = match operator.list::<Pod>(None, "list the operator's pods").await {
            Err(error) if error.is_forbidden() => Vec::new(),
            listed => listed?,
        };
        let has_own_address =
            |pod: &&Pod| pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
        let addresses: Vec<_> =
            pods.iter().filter(has_own_address).flat_map(pod_ip_addresses).collect();
        for (source, path, parse) in SOURCES {
            let networks = IpNet::aggregate(&parse(&read(operator, source, path).await?));
            if covers(&networks, &addresses) {
                return Ok(Self { networks, source: Some(source) });
            }
        }
        let nodes = list_nodes(operator).await?;
        let networks = IpNet::aggregate(&nodes.iter().flat_map(pod_networks).map(widen).collect());
        if !covers(&networks, &addresses) {
            let message = "neither the cluster's configuration nor its nodes' `podCIDRs` have the networks of the pods; name them with --pod-networks";
            return Err(ClusterError::Usage(message.to_owned()));
        }
        Ok(Self { networks, source: None })
    }

    /// Says where the networks come from.
    pub fn describe(&self) -> String {
        let networks = join(&self.networks, ", ");
        match self.source {
            Some(source) => format!("the pod networks are {networks}, according to {source}"),
            None => format!(
                "{networks} is a guess from today's nodes; if the pods can get other addresses, name all networks with --pod-networks"
            ),
        }
    }
}

/// Returns the network of a usual cluster around `range`.
pub fn widen(range: IpNet) -> IpNet {
    let usual = if range.addr().is_ipv4() { 16 } else { 56 };
    IpNet::new(range.addr(), range.prefix_len().min(usual)).map_or(range, |wide| wide.trunc())
}

fn covers(networks: &[IpNet], addresses: &[IpAddr]) -> bool {
    let is_covered = |address| networks.iter().any(|network| network.contains(address));
    !networks.is_empty() && addresses.iter().all(is_covered)
}

/// Returns `null` if the cluster has no such object, or the user may not read it.
async fn read(connection: &Connection, source: &str, path: &str) -> Result<Value, ClusterError> {
    let request = http::Request::get(path).body(Vec::new()).expect("a valid path");
    match connection.client.request(request).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(Value::Null),
        read => read.map_err(ClusterError::wrap_api_error(format!("read {source}"))),
    }
}

fn parse_list(text: Option<&str>) -> Vec<IpNet> {
    let words = text.unwrap_or_default().split([',', ' ']);
    words.filter_map(|word| word.parse().ok()).collect()
}

fn parse_yaml(text: &Value) -> Value {
    serde_saphyr::from_str(text.as_str().unwrap_or_default()).unwrap_or_default()
}

/// A disabled pool often names another cluster's network, so that Calico does not masquerade to it.
fn parse_calico(pools: &Value) -> Vec<IpNet> {
    let specs = array_items(&pools["items"]).map(|pool| &pool["spec"]).filter(|spec| {
        let uses = &spec["allowedUses"];
        spec["disabled"] != true
            && (uses.is_null() || array_items(uses).any(|name| name == "Workload"))
    });
    specs.flat_map(|spec| parse_list(spec["cidr"].as_str())).collect()
}

fn parse_cilium(config_map: &Value) -> Vec<IpNet> {
    let data = &config_map["data"];
    let families = ["ipv4", "ipv6"].into_iter().filter(|family| {
        data["ipam"] == "cluster-pool" && data[format!("enable-{family}")] != "false"
    });
    families
        .flat_map(|family| parse_list(data[format!("cluster-pool-{family}-cidr")].as_str()))
        .collect()
}

fn parse_openshift(network: &Value) -> Vec<IpNet> {
    let entries = array_items(&network["status"]["clusterNetwork"]);
    entries.flat_map(|entry| parse_list(entry["cidr"].as_str())).collect()
}

fn parse_kubeadm(config_map: &Value) -> Vec<IpNet> {
    let configuration = parse_yaml(&config_map["data"]["ClusterConfiguration"]);
    parse_list(configuration["networking"]["podSubnet"].as_str())
}

fn parse_kube_proxy(config_map: &Value) -> Vec<IpNet> {
    parse_list(parse_yaml(&config_map["data"]["config.conf"])["clusterCIDR"].as_str())
}

/// On GKE, the flags are in one argument of a shell.
fn parse_flags(pods: &Value) -> Vec<IpNet> {
    let containers =
        array_items(&pods["items"]).flat_map(|pod| array_items(&pod["spec"]["containers"]));
    let arguments = containers.flat_map(|container| {
        array_items(&container["command"]).chain(array_items(&container["args"]))
    });
    let mut words = arguments.filter_map(Value::as_str).flat_map(str::split_whitespace);
    parse_list(words.find_map(|word| word.strip_prefix("--cluster-cidr=")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn assert_networks(parse: Parser, object: &Value, expected: &str) {
        assert_eq!(join(parse(object), ","), expected, "{object}");
    }

    #[test]
    fn calico_pools_count_only_if_pods_use_them() {
        let pools = json!({ "items": [
            { "spec": { "cidr": "10.1.0.0/16" } },
            { "spec": { "cidr": "fd00::/56", "allowedUses": ["Workload", "Tunnel"] } },
            { "spec": { "cidr": "10.2.0.0/16", "disabled": true } },
            { "spec": { "cidr": "10.3.0.0/24", "allowedUses": ["LoadBalancer"] } },
        ] });
        assert_networks(parse_calico, &pools, "10.1.0.0/16,fd00::/56");
    }

    #[test]
    fn cilium_pools_count_only_if_it_assigns_the_addresses() {
        let mut config_map = json!({ "data": {
            "ipam": "cluster-pool",
            "enable-ipv6": "false",
            "cluster-pool-ipv4-cidr": "10.1.0.0/16 10.4.0.0/14",
            "cluster-pool-ipv6-cidr": "fd00::/104",
        } });
        assert_networks(parse_cilium, &config_map, "10.1.0.0/16,10.4.0.0/14");
        config_map["data"]["ipam"] = json!("kubernetes");
        assert_networks(parse_cilium, &config_map, "");
    }

    #[test]
    fn each_installer_names_the_networks_in_its_own_place() {
        let both = "10.4.0.0/14,fd00::/56";
        let entries = json!([{ "cidr": "10.4.0.0/14" }, { "cidr": "fd00::/56" }]);
        assert_networks(parse_openshift, &json!({ "status": { "clusterNetwork": entries } }), both);
        let file = format!("networking:\n  podSubnet: {both}\n  serviceSubnet: 10.96.0.0/12\n");
        assert_networks(parse_kubeadm, &json!({ "data": { "ClusterConfiguration": file } }), both);
        let file = format!("clusterCIDR: {both}\nmode: ''\n");
        assert_networks(parse_kube_proxy, &json!({ "data": { "config.conf": file } }), both);
        let script = format!("exec kube-proxy --v=2 --cluster-cidr={both} 1>>/var/log/out");
        let pod = json!({ "spec": { "containers": [{ "command": ["/bin/sh", "-c", script] }] } });
        assert_networks(parse_flags, &json!({ "items": [pod] }), both);
        for (_, _, parse) in SOURCES {
            assert_networks(parse, &Value::Null, "");
        }
    }
}
