//! The two Services of the key servers.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{ADMIN_PORT, METRICS_PORT, RAFT_PORT, meta, variant_name};
use crate::key_server::inputs::KeyServerInputs;
use crate::{labels, names};

/// Builds the headless Service that gives the key servers DNS names. It publishes unready pods,
/// because key servers must find each other to become ready.
pub(super) fn peer_service(inputs: &KeyServerInputs) -> Service {
    Service {
        metadata: meta::object_meta(inputs, names::key_servers(&inputs.group)),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(labels::key_servers(&inputs.group)),
            ports: Some(vec![
                port("cooperative", "TCP", RAFT_PORT),
                port("admin", "TCP", ADMIN_PORT),
                port("metrics", "TCP", METRICS_PORT),
            ]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

/// Builds the registration Service, which gives all key servers a single address. `ClientIP`
/// session affinity pins each member to one key server per Service port.
pub(super) fn registration_service(inputs: &KeyServerInputs) -> Service {
    let service = &inputs.key_servers.service;
    let mut metadata = meta::object_meta(inputs, names::register_service(&inputs.group));
    if !service.annotations.is_empty() {
        metadata.annotations = Some(service.annotations.clone());
    }
    Service {
        metadata,
        spec: Some(ServiceSpec {
            type_: Some(variant_name(service.service_type)),
            session_affinity: Some("ClientIP".to_owned()),
            selector: Some(labels::key_servers(&inputs.group)),
            ports: Some(vec![
                port("gikev2", "UDP", inputs.port),
                port("gikev2-nat-t", "UDP", inputs.nat_traversal_port),
            ]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

fn port(name: &str, protocol: &str, number: u16) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        port: number.into(),
        target_port: Some(IntOrString::Int(number.into())),
        ..ServicePort::default()
    }
}
