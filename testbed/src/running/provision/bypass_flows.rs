//! Lists the traffic that a gateway must forward unencrypted: key server traffic, and other
//! members' registrations with the key servers.

use crds::pod::STANDARD_IKE_PORT;
use crds::v1alpha1::{Cidr, Flow, GroupMember, PortRange, Protocol};
use operator_core::pods::presets::{MemberEnvironment, expand_all_presets};

use super::Provisioner;
use super::key_server::{ADMIN_PORT, RAFT_PORT};
use crate::plan::MemberPlan;
use crate::site;

impl Provisioner<'_> {
    /// Returns the flows that the lab automatically exempts from encryption for a member.
    ///
    /// The result starts with the GroupMember's bypass presets. If one of the group's key servers
    /// uses the member as its gateway, the result also includes that server's Raft and admin API
    /// traffic.
    pub(super) fn build_automatic_bypass_flows(
        &self,
        member: &MemberPlan,
        group: usize,
        resource: &GroupMember,
    ) -> Vec<Flow> {
        let cluster = &self.plan.clusters[self.plan.groups[group].cluster];
        let addresses = cluster.key_servers.iter().map(|node| node.addresses.ipv4);
        let environment = MemberEnvironment {
            key_servers: addresses.map(|it| (it, STANDARD_IKE_PORT).into()).collect(),
            ..MemberEnvironment::default()
        };
        let downstream_servers = cluster.key_servers.iter().filter(|node| {
            site::find_upstream_gateways(&self.plan.sites, &node.name)
                .contains(member.name.as_str())
        });
        let key_server_flows = downstream_servers.flat_map(|node| {
            let flow = |name: &str, source_ports: &[u16], destination_ports: &[u16]| Flow {
                name: format!("lab.{}-{name}", node.name),
                action: None,
                protocol: Protocol::Tcp,
                protocol_number: None,
                source: Some(Cidr(format!("{}/32", node.addresses.ipv4))),
                destination: None,
                source_ports: ports_to_port_ranges(source_ports),
                destination_ports: ports_to_port_ranges(destination_ports),
            };
            [flow("answers", &[RAFT_PORT, ADMIN_PORT], &[]), flow("asks", &[], &[RAFT_PORT])]
        });
        expand_all_presets(resource, &environment).into_iter().chain(key_server_flows).collect()
    }
}

fn ports_to_port_ranges(ports: &[u16]) -> Vec<PortRange> {
    ports.iter().map(|port| PortRange(port.to_string())).collect()
}
