//! A test fixture with the objects, key servers and environment from which a member's configuration
//! is built.

use std::borrow::Cow;
use std::net::IpAddr;

use crds::Manifests;
use crds::enrolment::WatchResponse;
use crds::services::Services;
use operator_core::pods::member_configuration::{
    ConfigNotReadyError, KeyServerPod, Membership, PodIdentity, build_pod_config,
};
use operator_core::pods::presets::MemberEnvironment;
use serde_json::Value;

use crate::support::{group, load, member};

pub(crate) fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn environment() -> MemberEnvironment {
    MemberEnvironment {
        node_addresses: vec![address("192.0.2.1")],
        probe_ports: vec![8080, 9000],
        dns_servers: vec![address("10.96.0.10")],
        dns_endpoints: Vec::new(),
        api_servers: vec![(address("10.96.0.1"), 443)],
        key_servers: Vec::new(),
        node_port_flows: Vec::new(),
        network_policies: None,
    }
}

fn key_servers() -> Vec<KeyServerPod> {
    [(0, "10.244.0.10"), (1, "10.244.1.10"), (2, "10.244.2.10")]
        .map(|(ordinal, text)| KeyServerPod { ordinal, addresses: vec![address(text)] })
        .to_vec()
}

pub(crate) struct ConfigFixture {
    pub(crate) objects: Manifests,
    pub(crate) key_servers: Vec<KeyServerPod>,
    pub(crate) service_addresses: Vec<IpAddr>,
    pub(crate) environment: MemberEnvironment,
    pub(crate) services: Services,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) receivers: Vec<IpAddr>,
}

impl ConfigFixture {
    pub(crate) fn new(text: &[String]) -> Self {
        Self {
            objects: load(&text.concat()),
            key_servers: key_servers(),
            service_addresses: vec![address("10.96.0.20")],
            environment: environment(),
            services: Services::default(),
            addresses: vec![address("10.244.0.3")],
            receivers: Vec::new(),
        }
    }

    pub(crate) fn build(&self) -> Result<WatchResponse, ConfigNotReadyError> {
        let memberships: Vec<Membership<'_>> = self
            .objects
            .members
            .iter()
            .map(|member| {
                let find_group = |name: &str| {
                    let mut groups = self.objects.groups.iter();
                    groups
                        .find(|group| group.metadata.name.as_deref() == Some(name))
                        .expect("a group")
                };
                let group = find_group(&member.spec.group_ref.name);
                let host = match &group.spec.key_servers_from {
                    Some(from) => find_group(&from.group_ref.name),
                    None => group,
                };
                Membership {
                    member: Cow::Borrowed(member),
                    group,
                    host,
                    key_servers: self.key_servers.clone(),
                    service_addresses: self.service_addresses.clone(),
                    receivers: Some(self.receivers.clone()),
                    links: Vec::new(),
                }
            })
            .collect();
        let pod = PodIdentity { name: "web-0", namespace: "wan", addresses: &self.addresses };
        build_pod_config(pod, &memberships, &self.environment, &self.services)
    }

    pub(crate) fn document(&self) -> Value {
        self.build().expect("the inputs are complete").configuration
    }
}

pub(crate) fn default_fixture() -> ConfigFixture {
    ConfigFixture::new(&[group("voice", 7, ""), member("phones", "voice", "")])
}
