//! Builds the key servers' headless Service and their registration Service.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{ADMIN_PORT, METRICS_PORT, RAFT_PORT, meta, variant_name};
use crate::key_server::inputs::KeyServerInputs;
use crate::objects::{labels, names};

/// Builds the headless Service that provides DNS names for the key servers. Sets
/// `publishNotReadyAddresses`, because key servers must reach each other before they can become
/// ready.
pub(super) fn build_peer_service(inputs: &KeyServerInputs) -> Service {
    Service {
        metadata: meta::build_object_meta(inputs, names::key_server_set_name(&inputs.group)),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(labels::for_key_server_pods(&inputs.group)),
            ports: Some(vec![
                build_service_port("cooperative", "TCP", RAFT_PORT),
                build_service_port("admin", "TCP", ADMIN_PORT),
                build_service_port("metrics", "TCP", METRICS_PORT),
            ]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

/// Builds the Service through which members register with any key server. `ClientIP` session
/// affinity keeps a member on one key server. The affinity applies to each Service port separately.
pub(super) fn build_registration_service(inputs: &KeyServerInputs) -> Service {
    let service = &inputs.key_servers.service;
    let mut metadata =
        meta::build_object_meta(inputs, names::registration_service_name(&inputs.group));
    if !service.annotations.is_empty() {
        metadata.annotations = Some(service.annotations.clone());
    }
    Service {
        metadata,
        spec: Some(ServiceSpec {
            type_: Some(variant_name(service.service_type)),
            session_affinity: Some("ClientIP".to_owned()),
            selector: Some(labels::for_key_server_pods(&inputs.group)),
            ports: Some(vec![
                build_service_port("gikev2", "UDP", inputs.port),
                build_service_port("gikev2-nat-t", "UDP", inputs.nat_traversal_port),
            ]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

fn build_service_port(name: &str, protocol: &str, number: u16) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        port: number.into(),
        target_port: Some(IntOrString::Int(number.into())),
        ..ServicePort::default()
    }
}
