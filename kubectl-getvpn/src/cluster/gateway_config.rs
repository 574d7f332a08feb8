//! Generates the configuration file for a gateway or VM member.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use crds::identity::CertificateFiles;
use crds::member_config::{AuthenticationConfig, MemberConfig};
use crds::pod;
use crds::v1alpha1::{AuthenticationMode, Flow, GetVpnGroup, GroupMember, MulticastDelivery};
use k8s_openapi::api::core::v1::Service;
use operator_core::pods::member_configuration::{self, LocalGroupSettings};
use operator_core::pods::presets::{
    MemberEnvironment, expand_all_presets, registration_service_port,
};
use operator_core::resources::flow::FlowParseError;

/// Directory for the configuration and credentials of a gateway or VM.
pub const CONFIG_DIRECTORY: &str = "/etc/getvpn";
const CONTROL_SOCKET: &str = "/run/getvpn/control.sock";

/// Returns the load balancer and external IPs of the key server Service. A load balancer may have
/// no IP yet, or only a host name.
pub fn external_ips(service: &Service) -> Vec<String> {
    let status = service.status.as_ref();
    let ingress = status.and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
    let load_balancer_ips = ingress.into_iter().flatten().filter_map(|it| it.ip.clone());
    let external = service.spec.as_ref().and_then(|it| it.external_ips.clone());
    load_balancer_ips.chain(external.unwrap_or_default()).collect()
}

/// Returns the key servers' socket addresses for registration. Uses the Service's external IPs, or
/// its cluster IP if there are none.
pub fn key_server_addresses(service: &Service) -> Vec<SocketAddr> {
    let spec = service.spec.as_ref();
    let port = spec
        .and_then(|spec| spec.ports.as_ref())
        .into_iter()
        .flatten()
        .map(|port| port.port)
        .find(|port| *port != 4500)
        .and_then(|port| u16::try_from(port).ok())
        .unwrap_or(pod::STANDARD_IKE_PORT);
    let mut found = external_ips(service);
    if found.is_empty() {
        found.extend(spec.and_then(|spec| spec.cluster_ip.clone()));
    }
    found
        .iter()
        .filter_map(|address| address.parse::<IpAddr>().ok())
        .map(|address| SocketAddr::new(address, port))
        .collect()
}

/// Builds the configuration for `gm-sidecar --config`. `key_servers` comes from
/// [`key_server_addresses`].
///
/// Fails if a resource has an invalid value. Admission validation normally rejects such values.
pub fn build_config(
    member: &GroupMember,
    group: &GetVpnGroup,
    host: &str,
    key_servers: &[SocketAddr],
) -> Result<MemberConfig, FlowParseError> {
    let name = member.metadata.name.as_deref().unwrap_or_default();
    let namespace = member.metadata.namespace.as_deref().unwrap_or("default");
    let spec = &member.spec;
    let transit = registration_bypass_flows(member, key_servers);
    let file = |name: &str| PathBuf::from(format!("{CONFIG_DIRECTORY}/{name}"));
    let authentication = match group.spec.authentication.mode {
        AuthenticationMode::PreSharedKey => AuthenticationConfig::pre_shared_key(file("psk.key")),
        AuthenticationMode::Certificate => AuthenticationConfig::certificate(CertificateFiles {
            chain_file: file(pod::CHAIN_FILE),
            key_file: file(pod::KEY_FILE),
            trust_file: file(pod::GROUP_TRUST_FILE),
        }),
    };
    let registration_addresses = key_servers.iter().map(|server| {
        let port = registration_service_port(server.port(), spec.nat_traversal);
        SocketAddr::new(server.ip(), port)
    });
    let local = LocalGroupSettings {
        key_servers: registration_addresses.collect(),
        key_server_identities: vec![member_configuration::key_server_identity(host, namespace)],
        authentication,
        plaintext_flows: transit.clone(),
        // Omit the lists of member and key server pod addresses, because a gateway or VM cannot
        // keep them up to date. See `describe_omitted_settings`.
        peer_addresses: None,
        rekey_sources: None,
    };
    let identity = member_configuration::member_ike_identity(group, name, namespace);
    let group = member_configuration::build_group_config(group, spec, local)?;
    Ok(MemberConfig {
        interfaces: spec.interfaces.clone(),
        control_socket: Some(CONTROL_SOCKET.into()),
        ..member_configuration::build_host_config(name, identity, &[spec], &transit, vec![group])?
    })
}

/// Returns the flows that a gateway must forward unencrypted so that members behind it can reach
/// the key servers. This works even before the gateway itself has registered.
fn registration_bypass_flows(member: &GroupMember, key_servers: &[SocketAddr]) -> Vec<Flow> {
    let environment =
        MemberEnvironment { key_servers: key_servers.to_vec(), ..MemberEnvironment::default() };
    expand_all_presets(member, &environment)
}

/// Returns instructions for completing the generated configuration file by hand.
///
/// The file omits settings that list pod addresses, because a gateway or VM cannot keep such lists
/// up to date.
pub fn describe_omitted_settings(group: &GetVpnGroup) -> Vec<&'static str> {
    let head_end_replication =
        group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication;
    let source_specific = group.spec.rekey.is_source_specific();
    [
        head_end_replication.then_some(
            "add `multicastReceivers` to the entry in `groups`, with the addresses of all other members: the group has `multicastDelivery: HeadEndReplication`, so multicast traffic is sent only to listed members",
        ),
        source_specific.then_some(
            "add `rekeySources` to the entry in `groups`, with the addresses of all key servers: the group has `rekey.multicast.sources: KeyServers`, but without the list rekeys are accepted from any source address",
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(status: &Value, external: &Value) -> Service {
        serde_json::from_value(json!({
            "spec": {"clusterIP": "10.96.0.7", "externalIPs": external, "ports": [{"port": 4500}, {"port": 8848}]},
            "status": status,
        }))
        .expect("a Service")
    }

    #[test]
    fn prefers_external_ips_over_cluster_ip() {
        let addresses = |service: &Service| -> Vec<String> {
            let found = key_server_addresses(service);
            found.iter().map(ToString::to_string).collect()
        };
        let with_ip =
            json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}, {"hostname": "lb.example"}]}});
        assert_eq!(addresses(&service(&with_ip, &Value::Null)), ["192.0.2.7:8848"]);
        assert_eq!(
            addresses(&service(&Value::Null, &json!(["2001:db8::1"]))),
            ["[2001:db8::1]:8848"]
        );
        let hostname_only = json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}});
        for status in [Value::Null, hostname_only] {
            let service = service(&status, &Value::Null);
            assert!(external_ips(&service).is_empty());
            assert_eq!(addresses(&service), ["10.96.0.7:8848"]);
        }
    }

    #[test]
    fn reports_omitted_settings() {
        let reported = |settings: &Value| {
            let mut spec = json!({"groupID": 7, "keyServers": {}});
            for (name, value) in settings.as_object().expect("settings") {
                spec[name] = value.clone();
            }
            let object = json!({"apiVersion": "getvpn.dev/v1alpha1", "kind": "GetVpnGroup", "metadata": {"name": "edge"}, "spec": spec});
            let group: GetVpnGroup = serde_json::from_value(object).expect("a group");
            let notes = describe_omitted_settings(&group).join("; ");
            ["multicastReceivers", "rekeySources"].map(|field| notes.contains(field))
        };
        let rekey = |sources: &str| json!({"transport": "Multicast", "multicast": {"address": "239.192.0.1", "sources": sources}});
        assert_eq!(reported(&json!({})), [false, false]);
        assert_eq!(reported(&json!({"rekey": rekey("Any")})), [false, false]);
        assert_eq!(reported(&json!({"rekey": rekey("KeyServers")})), [false, true]);
        let replication = json!({"multicastDelivery": "HeadEndReplication"});
        assert_eq!(reported(&replication), [true, false]);
    }

    /// Returns the generated configuration for a GroupMember with this spec.
    fn config_for(spec: &Value) -> Value {
        let object = |kind: &str, spec: &Value| json!({"apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "metadata": {"name": "edge", "namespace": "wan"}, "spec": spec});
        let group: GetVpnGroup = serde_json::from_value(object(
            "GetVpnGroup",
            &json!({"groupID": 7, "keyServers": {}, "registration": {"proposals": [{"dhGroup": "ECP384"}]}}),
        ))
        .expect("a group");
        let member: GroupMember =
            serde_json::from_value(object("GroupMember", spec)).expect("a member");
        let key_server: SocketAddr = "192.0.2.7:848".parse().expect("an address");
        let file = build_config(&member, &group, "edge", &[key_server]).expect("valid resources");
        file.check().expect("valid member configuration");
        serde_json::to_value(file).expect("a document")
    }

    #[test]
    fn key_server_port_follows_nat_traversal_mode() {
        for (nat_traversal, key_server) in [
            ("Auto", "192.0.2.7:4500"),
            ("Required", "192.0.2.7:4500"),
            ("Disabled", "192.0.2.7:848"),
        ] {
            let file =
                config_for(&json!({"groupRef": {"name": "edge"}, "natTraversal": nat_traversal}));
            let configured = &file["groups"][0]["keyServers"];
            assert_eq!(*configured, json!([key_server]), "{nat_traversal}");
        }
    }

    #[test]
    fn registration_transit_is_allowed_unless_disabled() {
        let transit_flows = json!([{
            "name": "preset.registration-transit-0",
            "protocol": 17,
            "destination": "192.0.2.7/32",
            "destinationPorts": ["848", "4500"],
        }, {
            "name": "preset.registration-transit-1",
            "protocol": 17,
            "source": "192.0.2.7/32",
            "sourcePorts": ["848", "4500"],
        }]);
        let lists = |fail_closed: &Value| {
            let file =
                config_for(&json!({"groupRef": {"name": "edge"}, "failClosed": fail_closed}));
            let bypass = file["groups"][0]["bypass"].clone();
            (bypass, file["localBypass"].clone(), file["allowClear"].clone())
        };
        let none = json!([]);
        let include = json!("Include");
        let exclude = json!("Exclude");
        assert_eq!(lists(&json!({})), (transit_flows.clone(), include.clone(), none.clone()));
        assert_eq!(
            lists(&json!({"localBypass": "Exclude"})),
            (transit_flows.clone(), exclude, transit_flows)
        );
        assert_eq!(lists(&json!({"presets": []})), (none.clone(), include, none));
    }

    #[test]
    fn generates_valid_member_config() {
        let file = config_for(&json!({
            "groupRef": {"name": "edge"},
            "interfaces": ["eth0", "eth1"],
            "localInterface": "eth1",
            "natTraversal": "Disabled",
        }));
        assert_eq!(file["localInterface"], "eth1");
        assert_eq!(file["groups"][0]["natTraversal"], "Disabled");
        assert_eq!(file["groups"][0]["groupID"], 7);
        assert_eq!(
            file["groups"][0]["keyServerIdentities"][0]["value"],
            "edge-ks.wan.keyserver.getvpn"
        );
        assert_eq!(file["groups"][0]["proposals"], json!(["AES256GCM-SHA384-ECP384"]));
        assert_eq!(file["identity"]["value"], "edge.wan.member.getvpn");
    }
}
