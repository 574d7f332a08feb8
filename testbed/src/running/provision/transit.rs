//! Plaintext flows that a gateway member forwards for key servers and for other members'
//! registrations.

use crds::v1alpha1::{Cidr, Flow, GroupMember, PortRange, Protocol};
use operator_core::member::{Surroundings, presets};

use super::Provisioner;
use super::key_server::{ADMIN_PORT, COOPERATIVE_PORT};
use super::member::REGISTRATION_PORT;
use crate::plan::MemberPlan;
use crate::site;

impl Provisioner<'_> {
    /// Returns the implicit bypass flows of a membership: the GroupMember's presets, and the Raft
    /// and admin traffic of key servers behind this member.
    pub(super) fn transit(
        &self,
        member: &MemberPlan,
        group: usize,
        resource: &GroupMember,
    ) -> Vec<Flow> {
        let cluster = &self.plan.clusters[self.plan.groups[group].cluster];
        let addresses = cluster.key_servers.iter().map(|node| node.addresses.ipv4);
        let surroundings = Surroundings {
            key_servers: addresses.map(|it| (it, REGISTRATION_PORT).into()).collect(),
            ..Surroundings::default()
        };
        let behind = cluster.key_servers.iter().filter(|node| {
            site::behind(&self.plan.sites, &node.name).contains(member.name.as_str())
        });
        let cooperation = behind.flat_map(|node| {
            let flow = |name: &str, source_ports: &[u16], destination_ports: &[u16]| Flow {
                name: format!("lab.{}-{name}", node.name),
                action: None,
                protocol: Protocol::Tcp,
                protocol_number: None,
                source: Some(Cidr(format!("{}/32", node.addresses.ipv4))),
                destination: None,
                source_ports: ranges(source_ports),
                destination_ports: ranges(destination_ports),
            };
            [
                flow("answers", &[COOPERATIVE_PORT, ADMIN_PORT], &[]),
                flow("asks", &[], &[COOPERATIVE_PORT]),
            ]
        });
        presets(resource, &surroundings)
            .into_iter()
            .chain(cooperation)
            .collect()
    }
}

fn ranges(ports: &[u16]) -> Vec<PortRange> {
    ports
        .iter()
        .map(|port| PortRange(port.to_string()))
        .collect()
}
