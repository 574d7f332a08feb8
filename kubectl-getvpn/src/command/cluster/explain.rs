//! `explain` for the pods and Services of a cluster.

use std::net::IpAddr;
use std::process::ExitCode;

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use operator_core::group_member::pods::{addresses, concerned};
use operator_core::selection::Selectors;
use operator_core::services::{Place, cluster_addresses, for_place};
use operator_core::sharing::GroupKey;
use serde::Serialize;

use super::Session;
use crate::cli::Packet;
use crate::cluster::addresses::{full_name, place, pod_at, services};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::table::whole;
use crate::cluster::{protected_flows, reference};
use crate::command::Failure;
use crate::explain::{End, Question, between};

/// Default source port for a connection to a Service: the start of Linux's ephemeral port range.
const EPHEMERAL_PORT: u16 = 32_768;

#[derive(Serialize)]
struct Explanation {
    from: String,
    to: String,
    /// The Service and its port, if the packet goes through one.
    service: Option<String>,
    result: String,
}

impl Session {
    pub(super) async fn explain(&self, packet: &Packet) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let (source, pod) = host(to, &packet.source).await?;
        let sender = end(to, source, pod.as_ref()).await?;
        let mut targets = Vec::new();
        if let Some(service) = service(to, &packet.destination).await? {
            let there = to.within(&service.namespace().unwrap_or_default());
            let place = pod.as_ref().map(place).unwrap_or_default();
            for (name, question) in
                through(&there, &service, &place, packet.question(source, source)).await?
            {
                targets.push((
                    Some(name),
                    question,
                    pod_at(&there, question.destination).await?,
                ));
            }
        } else {
            let (destination, pod) = host(to, &packet.destination).await?;
            targets.push((None, packet.question(source, destination), pod));
        }
        let mut explanations = Vec::new();
        for (service, question, pod) in targets {
            question.check()?;
            let receiver = end(to, question.destination, pod.as_ref()).await?;
            let result = match question.destination == source {
                true => "the packet does not leave the pod".to_owned(),
                false => between(&sender, &receiver, &question),
            };
            explanations.push(Explanation {
                from: sender.name.clone(),
                to: receiver.name,
                service,
                result,
            });
        }
        if self.output.is_whole() {
            say_text!("{}", whole(self.output, &explanations));
            return Ok(ExitCode::SUCCESS);
        }
        for Explanation {
            from,
            to,
            service,
            result,
        } in explanations
        {
            let through = service.map(|it| format!(" through Service {it}"));
            say!("{from} to {to}{}: {result}", through.unwrap_or_default());
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Splits the namespace off `NAMESPACE/KIND/NAME`.
fn locate<'a>(to: &Connection, text: &'a str) -> (Connection, &'a str) {
    match text.split_once('/') {
        Some((namespace, rest)) if rest.contains('/') => (to.within(namespace), rest),
        _ => (to.here(), text),
    }
}

/// Resolves an IP address or pod reference to an address and its pod, if any.
async fn host(to: &Connection, text: &str) -> Result<(IpAddr, Option<Pod>), ClusterError> {
    if let Ok(address) = text.parse() {
        return Ok((address, pod_at(to, address).await?));
    }
    let (there, text) = locate(to, text);
    let name = reference::pod(&there, text).await?;
    let pod: Pod = reference::object(&there, "pod", &name, "it was just deleted").await?;
    match addresses(&pod).first() {
        Some(address) => Ok((*address, Some(pod))),
        None => Err(ClusterError::Usage(format!(
            "pod `{name}` has no address yet; wait until it is running"
        ))),
    }
}

/// Resolves a `service/NAME` reference or a cluster IP to its Service. Returns `None` for a
/// headless Service, which the caller resolves to one of its pods.
async fn service(to: &Connection, text: &str) -> Result<Option<Service>, ClusterError> {
    if let Ok(address) = text.parse() {
        let all: Vec<Service> = to
            .everywhere()
            .list(None, "look up an address among all Services")
            .await?;
        return Ok(all
            .into_iter()
            .find(|it| cluster_addresses(it).contains(&address)));
    }
    let (there, text) = locate(to, text);
    let Some(name) = reference::service(text) else {
        return Ok(None);
    };
    let found = reference::object(
        &there,
        "Service",
        name,
        "`kubectl get services -A` lists all Services",
    )
    .await?;
    Ok(Some(found).filter(|it| !cluster_addresses(it).is_empty()))
}

/// Translates `original` into one packet per matching Service endpoint, each paired with the
/// Service's `NAME:PORT`.
async fn through(
    there: &Connection,
    service: &Service,
    place: &Place,
    asked: Question,
) -> Result<Vec<(String, Question)>, ClusterError> {
    let (name, (from, to)) = (full_name(service), asked.ports.unzip());
    let all = for_place(&services(there).await?, place, &[]).services;
    let mut found = Vec::new();
    for port in all
        .iter()
        .filter(|it| it.name == name)
        .flat_map(|it| &it.ports)
    {
        let protocol = port.protocol.number();
        if asked.protocol.is_some_and(|it| it != protocol) || to.is_some_and(|it| it != port.port) {
            continue;
        }
        for endpoint in port
            .endpoints
            .iter()
            .filter(|it| it.address.is_ipv4() == asked.source.is_ipv4())
        {
            let question = Question {
                destination: endpoint.address,
                protocol: Some(protocol),
                ports: Some((from.unwrap_or(EPHEMERAL_PORT), endpoint.port)),
                ..asked
            };
            found.push((format!("{name}:{}", port.port), question));
        }
    }
    if found.is_empty() {
        return Err(ClusterError::Usage(format!(
            "Service {name} has no ready endpoint for this packet; `kubectl describe service` shows its ports and endpoints"
        )));
    }
    Ok(found)
}

async fn end(to: &Connection, address: IpAddr, pod: Option<&Pod>) -> Result<End, ClusterError> {
    let mut groups = Vec::new();
    if let Some(pod) = pod {
        let there = to.within(&pod.namespace().unwrap_or_default());
        let members: Vec<GroupMember> = there.list(None, "list GroupMembers").await?;
        for member in concerned(pod, &Selectors::new(&members)) {
            let group = GroupKey::of_member(member);
            let policy =
                protected_flows::policy_of(&to.within(group.namespace), group.name).await?;
            groups.push((member.clone(), policy));
        }
    }
    let name = pod.map_or_else(|| address.to_string(), full_name);
    Ok(End { name, groups })
}
