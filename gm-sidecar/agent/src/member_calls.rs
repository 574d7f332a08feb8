//! Serves the [`Call`]s of one member, which may be compromised. The pod is always the member's
//! own, whatever the call says.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crds::enrolment::{ENROL, SubscriptionSettings, WATCH};
use crds::feed::MAX_REQUEST_BYTES;
use crds::pod::ENROLMENT_DIRECTORY;
use gm_sidecar_member::agent_api::{self, Response, Sandbox};
use gm_sidecar_member::agent_channel::{Call, OperatorRequest};
use gm_sidecar_member::descriptors::{TUN_DEVICE_PATH, open_tun_device, send_fd};
use gm_sidecar_member::kernel::netfilter::conntrack_table::ConntrackTable;
use gm_sidecar_member::kernel::open_connections::{self, udp_flows};
use gm_sidecar_member::pod::operator::{OperatorClient, OperatorError};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, bind, connect, socket};
use serde::Deserialize;
use serde_json::Value;

use crate::error::NodeError;
use crate::state::SandboxRecord;
use crate::{feed_relay, netns};

const MAX_CONCURRENT_CALLS: usize = 16;

/// Returns when the member has closed `channel`.
///
/// This thread must be in the pod's network namespace. With a socket of the node's namespace,
/// `NET_ADMIN` would let the member configure the node's interfaces.
pub(crate) fn serve(mut channel: UnixStream, record: &Arc<SandboxRecord>) -> io::Result<()> {
    let mut calls = Vec::<JoinHandle<()>>::new();
    while channel.read(&mut [0])? > 0 {
        let (ours, theirs) = UnixStream::pair()?;
        send_fd(&channel, 0, theirs.as_fd())?;
        calls.retain(|call| !call.is_finished());
        if calls.len() < MAX_CONCURRENT_CALLS {
            let record = Arc::clone(record);
            calls.extend(thread::Builder::new().spawn(move || {
                if let Err(error) = serve_call(&ours, &record) {
                    tracing::debug!(%error, "cannot serve a member's call");
                }
            }));
        }
    }
    Ok(())
}

fn serve_call(mut stream: &UnixStream, record: &SandboxRecord) -> io::Result<()> {
    let sandbox = &record.get();
    let opened = match agent_api::read_message(stream.take(MAX_REQUEST_BYTES))? {
        Call::OpenTun => {
            open_tun_device().map_err(NodeError::with_path(Path::new(TUN_DEVICE_PATH)))
        }
        Call::Subscribe { group } => subscribe(sandbox, &group),
        Call::Post(request) => {
            let result = netns::leave().and_then(|()| post(stream, record, &request));
            return agent_api::write_message(stream, &Response::from(result));
        }
        Call::AdoptConnections { services, hosts } => {
            let result = netns::leave().and_then(|()| {
                netns::run_with_node_table(sandbox, ConntrackTable::tcp, |node, addresses| {
                    open_connections::take_over_node_nat(node, addresses, &services, &hosts)
                })
            });
            return agent_api::write_message(stream, &Response::from(result));
        }
        Call::AdoptUdpFlows { services } => {
            let result = netns::leave().and_then(|()| {
                netns::run_with_node_table(sandbox, ConntrackTable::udp, |node, addresses| {
                    udp_flows::take_over(node, addresses, &services).map(drop)
                })
            });
            return agent_api::write_message(stream, &Response::from(result));
        }
    };
    match opened {
        Ok(descriptor) => send_fd(stream, 0, descriptor.as_fd()),
        Err(error) => {
            stream.write_all(b"\n")?;
            agent_api::write_message(stream, &Response::<()>::Err(error.to_string()))
        }
    }
}

/// Connects to the relay from an address that names the pod. Older relays ignore that address.
fn subscribe(sandbox: &Sandbox, group: &str) -> Result<OwnedFd, NodeError> {
    if sandbox.groups.as_ref().is_some_and(|groups| !groups.contains(group)) {
        return Err(NodeError::NotOwn("group"));
    }
    let path = feed_relay::socket_path();
    let open = || -> io::Result<OwnedFd> {
        let flags = SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
        let name = feed_relay::build_member_address(&sandbox.pod.uid);
        bind(socket.as_raw_fd(), &UnixAddr::new_abstract(&name)?)?;
        connect(socket.as_raw_fd(), &UnixAddr::new(&path)?)?;
        let mut stream = UnixStream::from(socket);
        stream.write_all(format!("{group}\n").as_bytes())?;
        Ok(stream.into())
    };
    open().map_err(NodeError::with_path(&path))
}

/// Sends `request` with the agent's token, until the member closes `caller`.
fn post(
    caller: &UnixStream,
    record: &SandboxRecord,
    request: &OperatorRequest,
) -> Result<Result<Option<Value>, OperatorError>, NodeError> {
    if ![ENROL, WATCH].contains(&request.path.as_str()) {
        return Err(NodeError::NotOwn("path"));
    }
    let sandbox = record.get();
    let operator = OperatorClient::for_agent(Path::new(ENROLMENT_DIRECTORY));
    let exchange = async {
        caller.set_nonblocking(true)?;
        let closed = tokio::net::UnixStream::from_std(caller.try_clone()?)?;
        let response = tokio::select! {
            response = operator.post_for_pod(request, &sandbox.pod, &sandbox.addresses) => response,
            _ = closed.readable() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        caller.set_nonblocking(false)?;
        Ok(response)
    };
    let response = gm_sidecar_member::build_runtime()
        .and_then(|runtime| runtime.block_on(exchange))
        .map_err(NodeError::with_operation("relay a request to the operator"))?;
    if let Ok(Some(body)) = &response {
        let feed = SubscriptionSettings::deserialize(&body["feed"]).unwrap_or_default();
        record.allow_groups(feed.groups.into_iter().map(|group| group.name))?;
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use test_support::sandboxes::RELEASED_SANDBOX;

    use super::*;

    /// Returns the text of the response to a member whose only group is `shop/wan`.
    fn respond_to(call: &Call) -> String {
        let mut sandbox: Sandbox = serde_json::from_str(RELEASED_SANDBOX).expect("a sandbox");
        sandbox.groups = Some(["shop/wan".to_owned()].into());
        let (member, agent) = UnixStream::pair().expect("sockets");
        agent_api::write_message(&member, call).expect("written");
        serve_call(&agent, &SandboxRecord::new(sandbox)).expect("served");
        drop(agent);
        io::read_to_string(member).expect("a response")
    }

    #[test]
    fn a_member_subscribes_only_to_its_own_groups() {
        let is_refused = |group: &str| {
            let group = group.to_owned();
            respond_to(&Call::Subscribe { group }).contains("may not use this group")
        };
        assert!(is_refused("bank/wan") && is_refused("shop/wan\nbank/wan"));
        assert!(!is_refused("shop/wan"));
    }

    #[test]
    fn a_member_cannot_send_the_agents_own_requests() {
        let sandbox = serde_json::from_str(RELEASED_SANDBOX).expect("a sandbox");
        let request = OperatorRequest {
            path: crds::node_member::CHANGES.to_owned(),
            body: Value::Null,
            wait: Duration::ZERO,
            next_hops: Vec::new(),
        };
        let (_member, agent) = UnixStream::pair().expect("sockets");
        let result = post(&agent, &SandboxRecord::new(sandbox), &request);
        assert!(matches!(result, Err(NodeError::NotOwn("path"))));
    }
}
