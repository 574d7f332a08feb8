//! Generates the configuration file for a gateway or VM member.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use crds::identity::CertificateFiles;
use crds::member_config::{AuthenticationConfig, MemberConfig};
use crds::pod;
use crds::v1alpha1::{AuthenticationMode, Flow, GetVpnGroup, GroupMember, MulticastDelivery};
use k8s_openapi::api::core::v1::Service;
use operator_core::flow::ValueError;
use operator_core::member::{Surroundings, presets, service_port};
use operator_core::member_configuration::{self, Local};

/// Directory for the configuration and credentials of a gateway or VM.
pub const DIRECTORY: &str = "/etc/getvpn";
const CONTROL_SOCKET: &str = "/run/getvpn/control.sock";

/// Returns the load balancer and external IPs of the key server Service. A load balancer may have
/// no IP yet, or only a host name.
pub fn outer_addresses(service: &Service) -> Vec<String> {
    let status = service.status.as_ref();
    let ingress = status.and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
    let balanced = ingress.into_iter().flatten().filter_map(|it| it.ip.clone());
    let external = service.spec.as_ref().and_then(|it| it.external_ips.clone());
    balanced.chain(external.unwrap_or_default()).collect()
}

/// Returns the key servers' external IPs with the registration port. Falls back to the cluster IP.
pub fn addresses(service: &Service) -> Vec<SocketAddr> {
    let spec = service.spec.as_ref();
    let port = spec
        .and_then(|spec| spec.ports.as_ref())
        .into_iter()
        .flatten()
        .map(|port| port.port)
        .find(|port| *port != 4500)
        .and_then(|port| u16::try_from(port).ok())
        .unwrap_or(pod::STANDARD_IKE_PORT);
    let mut found = outer_addresses(service);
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
/// [`key_server_addresses`]. Fails on a resource value that admission validation would have
/// rejected.
pub fn configuration(
    member: &GroupMember,
    group: &GetVpnGroup,
    host: &str,
    key_servers: &[SocketAddr],
) -> Result<MemberConfig, ValueError> {
    let name = member.metadata.name.as_deref().unwrap_or_default();
    let namespace = member.metadata.namespace.as_deref().unwrap_or("default");
    let spec = &member.spec;
    let transit = transit(member, key_servers);
    let file = |name: &str| PathBuf::from(format!("{DIRECTORY}/{name}"));
    let authentication = match group.spec.authentication.mode {
        AuthenticationMode::PreSharedKey => AuthenticationConfig::pre_shared_key(file("psk.key")),
        AuthenticationMode::Certificate => AuthenticationConfig::certificate(CertificateFiles {
            chain_file: file(pod::CHAIN_FILE),
            key_file: file(pod::KEY_FILE),
            trust_file: file(pod::GROUP_TRUST_FILE),
        }),
    };
    let asked = key_servers.iter().map(|server| {
        let port = service_port(server.port(), spec.nat_traversal);
        SocketAddr::new(server.ip(), port)
    });
    let local = Local {
        key_servers: asked.collect(),
        key_server_identities: vec![member_configuration::key_server_identity(host, namespace)],
        authentication,
        clear: transit.clone(),
        // Nothing on a gateway or VM would keep these addresses up to date; see `omitted_settings`.
        others: None,
        rekey_sources: None,
    };
    let identity = member_configuration::identity(group, name, namespace);
    let group = member_configuration::group_config(group, spec, local)?;
    Ok(MemberConfig {
        interfaces: spec.interfaces.clone(),
        control_socket: Some(CONTROL_SOCKET.into()),
        ..member_configuration::host_config(name, identity, &[spec], &transit, vec![group])?
    })
}

/// Returns the flows that let other members' registrations pass through a gateway, both before and
/// after the gateway registers.
fn transit(member: &GroupMember, key_servers: &[SocketAddr]) -> Vec<Flow> {
    let surroundings = Surroundings {
        key_servers: key_servers.to_vec(),
        ..Surroundings::default()
    };
    presets(member, &surroundings)
}

/// Returns one hint per setting that the group needs but the generated file omits. These settings
/// list addresses that change with pods, and nothing on a gateway or VM would update them.
pub fn left_out(group: &GetVpnGroup) -> Vec<&'static str> {
    let copies = group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication;
    let sources = group.spec.rekey.is_source_specific();
    [
        copies.then_some(
            "add `multicastReceivers` to the entry in `groups`, with the addresses of all other members: the group has `multicastDelivery: HeadEndReplication`, so multicast traffic is sent only to listed members",
        ),
        sources.then_some(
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
    fn addresses_outside_of_the_cluster_come_before_its_own() {
        let addresses = |service: &Service| -> Vec<String> {
            let found = addresses(service);
            found.iter().map(ToString::to_string).collect()
        };
        let balanced =
            json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}, {"hostname": "lb.example"}]}});
        assert_eq!(
            addresses(&service(&balanced, &Value::Null)),
            ["192.0.2.7:8848"]
        );
        assert_eq!(
            addresses(&service(&Value::Null, &json!(["2001:db8::1"]))),
            ["[2001:db8::1]:8848"]
        );
        let named = json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}});
        for without in [Value::Null, named] {
            let service = service(&without, &Value::Null);
            assert!(outer_addresses(&service).is_empty());
            assert_eq!(addresses(&service), ["10.96.0.7:8848"]);
        }
    }

    #[test]
    fn addresses_that_the_group_needs_and_the_file_lacks_are_named() {
        let named = |settings: &Value| {
            let mut spec = json!({"groupID": 7, "keyServers": {}});
            for (name, value) in settings.as_object().expect("settings") {
                spec[name] = value.clone();
            }
            let object = json!({"apiVersion": "getvpn.dev/v1alpha1", "kind": "GetVpnGroup", "metadata": {"name": "edge"}, "spec": spec});
            let group: GetVpnGroup = serde_json::from_value(object).expect("a group");
            let notes = left_out(&group).join("; ");
            ["multicastReceivers", "rekeySources"].map(|field| notes.contains(field))
        };
        let rekey = |sources: &str| json!({"transport": "Multicast", "multicast": {"address": "239.192.0.1", "sources": sources}});
        assert_eq!(named(&json!({})), [false, false]);
        assert_eq!(named(&json!({"rekey": rekey("Any")})), [false, false]);
        assert_eq!(named(&json!({"rekey": rekey("KeyServers")})), [false, true]);
        let copies = json!({"multicastDelivery": "HeadEndReplication"});
        assert_eq!(named(&copies), [true, false]);
    }

    /// Returns the generated configuration for a GroupMember with this spec.
    fn file_of(spec: &Value) -> Value {
        let object = |kind: &str, spec: &Value| json!({"apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "metadata": {"name": "edge", "namespace": "wan"}, "spec": spec});
        let group: GetVpnGroup = serde_json::from_value(object(
            "GetVpnGroup",
            &json!({"groupID": 7, "keyServers": {}, "registration": {"proposals": [{"dhGroup": "ECP384"}]}}),
        ))
        .expect("a group");
        let member: GroupMember =
            serde_json::from_value(object("GroupMember", spec)).expect("a member");
        let key_server: SocketAddr = "192.0.2.7:848".parse().expect("an address");
        let file = configuration(&member, &group, "edge", &[key_server]).expect("valid resources");
        file.check().expect("valid member configuration");
        serde_json::to_value(file).expect("a document")
    }

    #[test]
    fn key_servers_are_named_with_the_one_port_at_which_a_whole_registration_stays() {
        for (told, key_server) in [
            ("Auto", "192.0.2.7:4500"),
            ("Required", "192.0.2.7:4500"),
            ("Disabled", "192.0.2.7:848"),
        ] {
            let file = file_of(&json!({"groupRef": {"name": "edge"}, "natTraversal": told}));
            let named = &file["groups"][0]["keyServers"];
            assert_eq!(*named, json!([key_server]), "{told}");
        }
    }

    #[test]
    fn registrations_of_others_pass_unless_the_gateway_is_told_to_drop_them() {
        let opened = json!([{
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
        let lists = |closed: &Value| {
            let file = file_of(&json!({"groupRef": {"name": "edge"}, "failClosed": closed}));
            let bypass = file["groups"][0]["bypass"].clone();
            (
                bypass,
                file["localBypass"].clone(),
                file["allowClear"].clone(),
            )
        };
        let (none, include, exclude) = (json!([]), json!("Include"), json!("Exclude"));
        assert_eq!(
            lists(&json!({})),
            (opened.clone(), include.clone(), none.clone())
        );
        assert_eq!(
            lists(&json!({"localBypass": "Exclude"})),
            (opened.clone(), exclude, opened)
        );
        assert_eq!(
            lists(&json!({"presets": []})),
            (none.clone(), include, none)
        );
    }

    #[test]
    fn the_file_is_one_that_the_member_reads() {
        let file = file_of(&json!({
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
        assert_eq!(
            file["groups"][0]["proposals"],
            json!(["AES256GCM-SHA384-ECP384"])
        );
        assert_eq!(file["identity"]["value"], "edge.wan.member.getvpn");
    }
}
