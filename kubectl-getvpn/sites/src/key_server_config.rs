//! The configuration of a key server in a site or a lab.

use std::net::{IpAddr, Ipv4Addr};

use crds::identity::{IdentityKind, IdentityPattern};
use crds::key_server_config::{self as config, KeyServerConfig};
use crds::pod::STANDARD_IKE_PORT;
use operator_core::key_server::build::{ADMIN_PORT, METRICS_PORT, RAFT_PORT};

/// Builds everything but the authentication of members. `identity` is a DNS name.
pub fn build(
    name: String,
    address: IpAddr,
    identity: String,
    peers: Vec<config::MemberConfig>,
) -> KeyServerConfig {
    KeyServerConfig {
        name: Some(name),
        data_directory: "/var/lib/keyserver".into(),
        sealing_key_file: "sealing.key".into(),
        priority: None,
        ike: config::IkeConfig {
            addresses: Some(vec![address]),
            port: STANDARD_IKE_PORT,
            nat_traversal_port: 4500,
        },
        identity: IdentityPattern { kind: IdentityKind::Fqdn, value: identity },
        authentication: config::Authentication::default(),
        cooperative: config::CooperativeConfig {
            listen: (address, RAFT_PORT).into(),
            domain: None,
            tls: config::PeerTls {
                certificate_file: "tls.pem".into(),
                key_file: "tls.key".into(),
                trust_file: "ca.pem".into(),
            },
            initial_members: peers,
        },
        admin: config::AdminConfig {
            listen: (address, ADMIN_PORT).into(),
            address: None,
            readers: vec![crds::identity::READERS.to_owned()],
            administrators: vec!["CN=*,OU=administrators,O=getvpn".to_owned()],
            tls: config::AdminTls {
                certificate_file: "tls.pem".into(),
                key_file: "tls.key".into(),
                client_trust_file: "ca.pem".into(),
            },
        },
        metrics: Some(config::MetricsConfig {
            listen: (Ipv4Addr::LOCALHOST, METRICS_PORT).into(),
            certificate_renew_before_seconds: config::default_certificate_renew_before(),
        }),
        timing: config::TimingConfig::default(),
    }
}
