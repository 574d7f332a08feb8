//! Relays updates from the operator to the members on this node. The updates describe member
//! addresses and Services. The node agent holds one subscription per group.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use crds::feed::{HEARTBEAT_INTERVAL, IDLE_TIMEOUT, MAX_REQUEST_BYTES, MAX_RESPONSE_BYTES, encode};
use crds::pod::ENROLMENT_DIRECTORY;
use gm_core::feed::{Relay, RelayOutput};
use runtime::{json_lines, lock};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

use crate::pod::feed::reconnect_forever;
use crate::pod::operator::OperatorClient;

/// State for relaying one group's updates from the operator to the members. Includes each
/// connection's send queue.
#[derive(Default)]
struct RelayState {
    relay: Relay,
    operator: Option<json_lines::Sender>,
    members: BTreeMap<u64, json_lines::Sender>,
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
    for output in streams.relay.take_outputs() {
        match output {
            RelayOutput::Operator(request) => {
                streams
                    .operator
                    .take_if(|sender| sender.try_send(encode(&request)).is_err());
            }
            RelayOutput::Member(id, line) => {
                if streams
                    .members
                    .get(&id)
                    .is_some_and(|sender| sender.try_send(line).is_err())
                {
                    streams.members.remove(&id);
                }
            }
        }
    }
}

/// Serves the members that connect to `listener`.
pub(super) fn serve_members(listener: UnixListener) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    crate::build_runtime()?.block_on(async {
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let groups = Arc::<Mutex<BTreeMap<String, Weak<GroupRelay>>>>::default();
        for id in 0.. {
            let (stream, _) = listener.accept().await?;
            let groups = Arc::clone(&groups);
            tokio::spawn(async move {
                if let Err(error) = serve_member(id, stream, &groups).await {
                    tracing::debug!(%error, "a member's feed was closed");
                }
            });
        }
        Ok(())
    })
}

async fn serve_member(
    id: u64,
    stream: UnixStream,
    groups: &Mutex<BTreeMap<String, Weak<GroupRelay>>>,
) -> io::Result<()> {
    let (mut stream, mut name) = (BufReader::new(stream), String::new());
    (&mut stream)
        .take(MAX_REQUEST_BYTES)
        .read_line(&mut name)
        .await?;
    let name = name.strip_suffix('\n').ok_or(io::ErrorKind::InvalidData)?;
    let group = {
        let mut groups = lock(groups);
        groups.retain(|_, group| group.strong_count() > 0);
        let running = groups.get(name).and_then(Weak::upgrade);
        let group = running.unwrap_or_else(|| Arc::new(GroupRelay::start(name.to_owned())));
        groups.insert(name.to_owned(), Arc::downgrade(&group));
        group
    };
    let (sender, outgoing) = json_lines::channel();
    update_relay_and_send_outputs(&group.streams, |streams| {
        streams.members.insert(id, sender);
        streams.relay.subscribe(id);
    });
    let result = json_lines::run_stream(
        stream,
        outgoing,
        MAX_REQUEST_BYTES,
        IDLE_TIMEOUT,
        |request| {
            update_relay_and_send_outputs(&group.streams, |streams| {
                streams.relay.handle_request(id, request)
            });
            Ok(())
        },
    )
    .await;
    update_relay_and_send_outputs(&group.streams, |streams| {
        streams.members.remove(&id);
        streams.relay.unsubscribe(id);
    });
    result
}

impl GroupRelay {
    fn start(name: String) -> Self {
        let (streams, mut tasks) = (Arc::<Mutex<RelayState>>::default(), JoinSet::new());
        let shared = Arc::clone(&streams);
        tasks.spawn(async move {
            let operator = OperatorClient::for_agent(Path::new(ENROLMENT_DIRECTORY));
            reconnect_forever(&name, || relay_subscription(&operator, &name, &shared)).await;
        });
        let shared = Arc::clone(&streams);
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                update_relay_and_send_outputs(&shared, |streams| {
                    streams.relay.send_heartbeat_if_idle()
                });
            }
        });
        Self {
            streams,
            _tasks: tasks,
        }
    }
}

async fn relay_subscription(
    operator: &OperatorClient,
    group: &str,
    streams: &Mutex<RelayState>,
) -> io::Result<()> {
    let stream = operator.subscribe(group).await.map_err(io::Error::other)?;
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
        |response| {
            update_relay_and_send_outputs(streams, |streams| {
                streams.relay.handle_response(response)
            });
            Ok(())
        },
    )
    .await
}
