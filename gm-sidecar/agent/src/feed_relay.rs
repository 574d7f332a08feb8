//! Relays updates from the operator to the members on this node. The updates describe member
//! addresses and Services. The node agent holds one subscription per group.
//!
//! While the operator is unreachable or silent, the relay serves the last state, which it saves for the next
//! agent, and takes the Services from the API server.

use std::collections::BTreeMap;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use crds::feed::{
    FeedState, HEARTBEAT_INTERVAL, IDLE_TIMEOUT, MAX_REQUEST_BYTES, MAX_RESPONSE_BYTES, Request,
    Response, encode,
};
use crds::pod::ENROLMENT_DIRECTORY;
use gm_feed::{Relay, RelayOutput, Save};
use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::feed::Journal;
use gm_sidecar_member::kernel::host_exemption::HostExemption;
use gm_sidecar_member::messages;
use gm_sidecar_member::pod::feed::reconnect_forever;
use gm_sidecar_member::pod::operator::OperatorClient;
use runtime::{clock, json_lines, lock, log_event};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::error::NodeError;
use crate::service_watch::{self, Catalogs};
use crate::{ACCEPT_BACKOFF, state};

/// State for relaying one group's updates from the operator to the members. Includes each
/// connection's send queue.
struct RelayState {
    relay: Relay,
    journal: Journal,
    exemption: HostExemption,
    operator: Option<json_lines::Sender>,
    members: BTreeMap<u64, json_lines::Sender>,
    /// [`Relay::own_services_from`].
    own_services_from: watch::Sender<Option<Instant>>,
}

fn save_in(journal: &mut Journal) -> impl Save {
    |response: &Response, state: Option<&FeedState>| journal.record(response, || state.cloned())
}

/// The tasks that relay one group's updates from the operator. All connected members share this
/// value. The tasks stop when the last member disconnects.
struct GroupRelay {
    streams: Arc<Mutex<RelayState>>,
    _tasks: JoinSet<()>,
}

/// Applies `change` to the relay state and queues the resulting messages. If a send queue is full,
/// closes that connection so that the peer reconnects.
fn update_relay_and_send_outputs(
    streams: &Mutex<RelayState>,
    change: impl FnOnce(&mut RelayState),
) {
    let mut streams = lock(streams);
    change(&mut streams);
    let from = streams.relay.own_services_from();
    streams.own_services_from.send_if_modified(|old| std::mem::replace(old, from) != from);
    for output in streams.relay.take_outputs() {
        match output {
            RelayOutput::Operator(request) => {
                streams.operator.take_if(|sender| sender.try_send(encode(&request)).is_err());
            }
            RelayOutput::Member(id, line) => {
                if streams.members.get(&id).is_some_and(|sender| sender.try_send(line).is_err()) {
                    streams.members.remove(&id);
                }
            }
        }
    }
}

/// Returns the path of the socket on which a member subscribes, by sending the group's name as the
/// first line.
pub(crate) fn socket_path() -> PathBuf {
    Path::new(gm_sidecar_member::NODE_DIRECTORY).join("feed.sock")
}

/// Returns an abstract socket address for a subscription of the pod `uid`. The agent binds it, so
/// the member cannot choose it.
pub(crate) fn build_member_address(uid: &str) -> Vec<u8> {
    let unique = u64::from_ne_bytes(runtime::entropy::bytes());
    format!("{uid}/{unique:x}").into_bytes()
}

/// Returns the sandboxes for which `stream` may send requests. Returns `None` for the member of an
/// older release, which connects by itself as root.
fn find_own_sandboxes(stream: &UnixStream) -> io::Result<Option<Vec<Sandbox>>> {
    let address = std::os::unix::net::SocketAddr::from(stream.peer_addr()?);
    Ok(address.as_abstract_name().map(|name| {
        let uid = name.split(|byte| *byte == b'/').next();
        let own = state::sandboxes().filter(|sandbox| Some(sandbox.pod.uid.as_bytes()) == uid);
        own.collect()
    }))
}

/// The relay attributes the requests that name no pod to the one that has joined.
fn is_for_sandbox(request: &Request, sandbox: &Sandbox) -> bool {
    match request {
        Request::Join(join) => join.pod == sandbox.pod.uid && join.addresses == sandbox.addresses,
        Request::Watch(watch) => watch.pod == sandbox.pod && watch.addresses == sandbox.addresses,
        Request::Ack | Request::Leave(_) | Request::Report(_) | Request::Traffic(_) => true,
    }
}

/// Serves the members that connect to `listener`. Never returns.
pub(crate) async fn serve_members(listener: UnixListener) {
    let groups = Arc::<Mutex<BTreeMap<String, Weak<GroupRelay>>>>::default();
    let catalogs = Catalogs::default();
    tokio::spawn(service_watch::run_while_subscribed(catalogs.clone()));
    for id in 0.. {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                log_event!(&messages::NODE_ACCEPT_FAILED, %error);
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let groups = Arc::clone(&groups);
        let catalogs = catalogs.clone();
        tokio::spawn(async move {
            if let Err(error) = serve_member(id, stream, &groups, catalogs).await {
                tracing::debug!(%error, "a member's feed was closed");
            }
        });
    }
}

async fn serve_member(
    id: u64,
    stream: UnixStream,
    groups: &Mutex<BTreeMap<String, Weak<GroupRelay>>>,
    catalogs: Catalogs,
) -> io::Result<()> {
    let sandboxes = find_own_sandboxes(&stream)?;
    let mut stream = BufReader::new(stream);
    let mut name = String::new();
    (&mut stream).take(MAX_REQUEST_BYTES).read_line(&mut name).await?;
    let name = name.strip_suffix('\n').ok_or(io::ErrorKind::InvalidData)?;
    let group = {
        let mut groups = lock(groups);
        groups.retain(|_, group| group.strong_count() > 0);
        let running = groups.get(name).and_then(Weak::upgrade);
        let group =
            running.unwrap_or_else(|| Arc::new(GroupRelay::start(name.to_owned(), catalogs)));
        groups.insert(name.to_owned(), Arc::downgrade(&group));
        group
    };
    let (sender, outgoing) = json_lines::channel();
    update_relay_and_send_outputs(&group.streams, |streams| {
        streams.members.insert(id, sender);
        let sandbox = sandboxes.iter().flatten().next();
        streams.relay.subscribe(id, sandbox.map(|sandbox| sandbox.pod.uid.clone()));
    });
    let result =
        json_lines::run_stream(stream, outgoing, MAX_REQUEST_BYTES, IDLE_TIMEOUT, |request| {
            let is_own = |sandbox| is_for_sandbox(&request, sandbox);
            if sandboxes.as_ref().is_some_and(|own| !own.iter().any(is_own)) {
                return Err(io::Error::other(NodeError::NotOwn("pod")));
            }
            update_relay_and_send_outputs(&group.streams, |streams| {
                streams.relay.handle_request(id, request)
            });
            Ok(())
        })
        .await;
    update_relay_and_send_outputs(&group.streams, |streams| {
        streams.members.remove(&id);
        streams.relay.unsubscribe(id);
    });
    result
}

impl GroupRelay {
    fn start(name: String, catalogs: Catalogs) -> Self {
        let directory = Path::new(gm_sidecar_member::NODE_DIRECTORY);
        let mut state = RelayState {
            relay: Relay::default(),
            journal: Journal::new(directory, &name, 3 * MAX_RESPONSE_BYTES),
            exemption: HostExemption::new(&name),
            operator: None,
            members: BTreeMap::new(),
            own_services_from: watch::Sender::new(None),
        };
        if let Some(saved) = state.journal.load() {
            state.exemption.update(Some(&saved));
            state.relay.restore(saved, clock::now());
        }
        let from = state.own_services_from.subscribe();
        let streams = Arc::new(Mutex::new(state));
        let mut tasks = JoinSet::new();
        tasks.spawn(refresh_services(Arc::clone(&streams), from, catalogs));
        let shared = Arc::clone(&streams);
        tasks.spawn(async move {
            let operator = OperatorClient::for_agent(Path::new(ENROLMENT_DIRECTORY));
            reconnect_forever(&name, || async {
                let result = relay_subscription(&operator, &name, &shared).await;
                update_relay_and_send_outputs(&shared, |streams| {
                    streams.relay.handle_disconnect(clock::now());
                });
                result
            })
            .await;
        });
        let shared = Arc::clone(&streams);
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                update_relay_and_send_outputs(&shared, |streams| {
                    streams.exemption.update(streams.relay.state());
                    streams.relay.send_heartbeat_if_idle()
                });
            }
        });
        Self { streams, _tasks: tasks }
    }
}

/// Takes the Services from the API server whenever the relay needs them.
async fn refresh_services(
    streams: Arc<Mutex<RelayState>>,
    mut from: watch::Receiver<Option<Instant>>,
    catalogs: Catalogs,
) {
    loop {
        let start = *from.borrow_and_update();
        let refresh = async {
            tokio::time::sleep_until(start?.into()).await;
            let mut catalogs = catalogs.subscribe();
            catalogs.mark_changed();
            while catalogs.changed().await.is_ok() {
                let Some(catalog) = catalogs.borrow_and_update().clone() else {
                    continue;
                };
                update_relay_and_send_outputs(&streams, |RelayState { relay, journal, .. }| {
                    relay.refresh_services(
                        |state| catalog.refresh(state),
                        clock::now(),
                        save_in(journal),
                    );
                });
            }
            Some(())
        };
        tokio::select! {
            Some(()) = refresh => return,
            changed = from.changed() => if changed.is_err() { return },
        }
    }
}

async fn relay_subscription(
    operator: &OperatorClient,
    group: &str,
    streams: &Mutex<RelayState>,
) -> io::Result<()> {
    let stream = operator.subscribe(group, true).await.map_err(io::Error::other)?;
    let (sender, outgoing) = json_lines::channel();
    update_relay_and_send_outputs(streams, |streams| {
        streams.operator = Some(sender);
        streams.relay.handle_connect();
    });
    json_lines::run_stream(
        stream,
        outgoing,
        MAX_RESPONSE_BYTES,
        IDLE_TIMEOUT,
        |message: Option<Response>| {
            update_relay_and_send_outputs(streams, |streams| {
                let is_heartbeat = message.is_none();
                streams.relay.handle_message(message, clock::now(), save_in(&mut streams.journal));
                if !is_heartbeat {
                    streams.exemption.update(streams.relay.state());
                }
            });
            Ok(())
        },
    )
    .await
}

#[cfg(test)]
mod tests {
    use crds::feed::{ConfigurationWatch, JoinRequest};
    use test_support::sandboxes::RELEASED_SANDBOX;

    use super::*;

    #[test]
    fn a_member_speaks_only_for_its_own_pod_and_addresses() {
        let own: Sandbox = serde_json::from_str(RELEASED_SANDBOX).expect("a sandbox");
        let mut other_pod = own.clone();
        let mut other_address = own.clone();
        other_pod.pod.uid.push('1');
        other_address.addresses.push([10, 9, 9, 9].into());
        for (claimed, expected) in [(&own, true), (&other_pod, false), (&other_address, false)] {
            let join = Request::Join(JoinRequest {
                pod: claimed.pod.uid.clone(),
                addresses: claimed.addresses.clone(),
                ..JoinRequest::default()
            });
            let watch = Request::Watch(Box::new(ConfigurationWatch {
                pod: claimed.pod.clone(),
                addresses: claimed.addresses.clone(),
                ..ConfigurationWatch::default()
            }));
            let allowed = [join, watch].map(|request| is_for_sandbox(&request, &own));
            assert_eq!(allowed, [expected; 2], "{claimed:?}");
        }
    }
}
