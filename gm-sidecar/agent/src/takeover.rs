//! Does the I/O for a [`Takeover`].

use std::os::unix::net::UnixStream;
use std::time::Instant;

use crds::member_report::Report;
use gm_feed::node::{Blocker, NewMember, Node, Takeover, TakeoverAction};
use gm_sidecar_member::agent_api::{self, Request};
use gm_sidecar_member::control::client;
use gm_sidecar_member::messages;
use runtime::log_event;

use crate::error::NodeError;
use crate::members::Members;
use crate::state;

/// Blocks until the takeover is complete, or this agent stops. `report` receives the reason
/// whenever it cannot continue.
pub(crate) fn run(
    members: &Members,
    report: impl Fn(NodeError),
    provide_feeds: impl Fn() -> Result<(), NodeError>,
    take_charge: impl Fn() -> Result<(), NodeError>,
) -> Result<(), NodeError> {
    let find = |id: &str| state::sandboxes().find(|sandbox| sandbox.id == id);
    let mut takeover = Takeover::default();
    while !members.is_spawning_disabled() {
        let (actions, delay) = takeover.poll(members, Instant::now());
        for action in actions {
            match action {
                TakeoverAction::Reregister(id) => {
                    if let Err(error) = client::reregister(&state::control_socket(&id), false) {
                        tracing::debug!(%error, id, "cannot make a member register again");
                    }
                }
                TakeoverAction::Start(id) => {
                    provide_feeds()?;
                    if let Some(sandbox) = find(&id)
                        && let Err(error) = members.add(sandbox.clone())
                    {
                        log_event!(&messages::NODE_MEMBER_START_FAILED, pod = %sandbox.pod, fault = %error);
                        let source = Blocker::NoKeys(error.to_string());
                        report(NodeError::TakeoverBlocked { pod: sandbox.pod, source });
                    }
                }
                TakeoverAction::Stop(id) => members.stop(&id),
                TakeoverAction::Report(id, source) => {
                    if let Some(sandbox) = find(&id) {
                        report(NodeError::TakeoverBlocked { pod: sandbox.pod, source });
                    }
                }
                TakeoverAction::TakeCharge => {
                    take_charge()?;
                    members.remove_orphaned_members();
                }
            }
        }
        let Some(delay) = delay else { break };
        std::thread::sleep(delay);
    }
    Ok(())
}

impl Node for Members {
    /// Also makes that agent keep its members, even if it has been terminated.
    fn has_previous_agent(&self) -> bool {
        let stream = UnixStream::connect(agent_api::socket_path());
        stream.is_ok_and(|stream| {
            agent_api::write_message(&stream, &Request::PrepareHandOver).is_ok()
        })
    }

    fn sandboxes(&self) -> Vec<String> {
        state::sandboxes().map(|sandbox| sandbox.id).collect()
    }

    fn is_served(&self, id: &str) -> bool {
        UnixStream::connect(state::control_socket(id)).is_ok()
    }

    fn status(&self, id: &str) -> Result<Report, String> {
        client::fetch_status(&state::control_socket(id)).map_err(|error| error.to_string())
    }

    fn new_member(&self, id: &str) -> Option<NewMember> {
        Some(self.get(id)?.observe())
    }
}
