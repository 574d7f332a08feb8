//! Runs admin API requests on the event loop task. A request that changes state gets its response
//! once Raft has committed or rejected the change.

use std::collections::BTreeMap;

use crds::admin::error::{ErrorBody, ErrorCode};
use keyserver_core::server::{AdminError, AdminRequest, AdminRequestId, AdminResponse};
use runtime::entropy;
use tokio::sync::{mpsc, oneshot};

use super::{RaftHandle, Runner};
use crate::raft::Role;

/// A closure that the admin API runs on the event loop task.
pub type AdminCall = Box<dyn FnOnce(&mut Runner, &RaftHandle) + Send>;

/// Handle through which the admin API sends requests to the event loop.
#[derive(Clone)]
pub struct RunnerHandle {
    sender: mpsc::Sender<AdminCall>,
}

type AdminRequestResult = Result<AdminResponse, ErrorBody>;

/// Response channels for the admin requests that are waiting for a Raft commit.
pub(super) type PendingAdminRequests =
    BTreeMap<AdminRequestId, oneshot::Sender<AdminRequestResult>>;

impl RunnerHandle {
    /// Creates the channel for admin requests. Returns the sending handle for the admin API and the
    /// receiver for the event loop.
    pub fn channel() -> (Self, mpsc::Receiver<AdminCall>) {
        let (sender, receiver) = mpsc::channel(64);
        (Self { sender }, receiver)
    }

    /// Runs a closure on the event loop task and returns its result. Fails with
    /// [`ErrorCode::Internal`] if the event loop has exited.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut Runner, &RaftHandle) -> T + Send + 'static,
    ) -> Result<T, ErrorBody> {
        let (reply, response) = oneshot::channel();
        // Ignore a failed send, which means that the client is no longer waiting.
        let operation: AdminCall =
            Box::new(move |runner, handle| drop(reply.send(operation(runner, handle))));
        let sent = self.sender.send(operation).await;
        sent.map_err(|_| build_shutting_down_error())?;
        response.await.map_err(|_| build_shutting_down_error())
    }

    /// Submits an admin request and waits until it is committed or rejected.
    pub(crate) async fn submit(&self, request: AdminRequest) -> AdminRequestResult {
        let committed = self.call(|runner, handle| runner.start_admin_request(handle, request));
        committed.await?.await.map_err(|_| build_shutting_down_error())?
    }
}

fn build_shutting_down_error() -> ErrorBody {
    ErrorBody {
        code: ErrorCode::Internal,
        message: "this key server is stopping; retry on another key server".to_owned(),
        primary: None,
    }
}

impl RaftHandle {
    /// Returns the admin API address of the primary (Raft leader). Returns `None` if no primary is
    /// known or this key server is the primary.
    pub(crate) fn primary_admin_address(&self) -> Option<String> {
        match &*self.role.borrow() {
            Role::Replica { primary: Some(primary) } => Some(primary.admin_address.clone()),
            Role::Replica { primary: None } | Role::Primary { .. } | Role::Joining => None,
        }
    }

    /// Returns a `NotPrimary` error unless this key server is the primary (Raft leader).
    pub(crate) fn check_primary(&self) -> Result<(), ErrorBody> {
        if matches!(*self.role.borrow(), Role::Primary { .. }) {
            return Ok(());
        }
        Err(AdminError::NotPrimary.to_body(self.primary_admin_address()))
    }
}

impl Runner {
    fn start_admin_request(
        &mut self,
        handle: &RaftHandle,
        request: AdminRequest,
    ) -> oneshot::Receiver<AdminRequestResult> {
        let (reply, outcome) = oneshot::channel();
        let now = runtime::clock::now();
        match self.core.handle_admin_request(now, request, &mut entropy::fill) {
            Ok(ticket) => drop(self.pending_changes.insert(ticket, reply)),
            Err(error) => drop(reply.send(Err(error.to_body(handle.primary_admin_address())))),
        }
        outcome
    }

    /// Sends the results of completed admin changes to the waiting clients.
    pub(super) fn send_admin_responses(&mut self, handle: &RaftHandle) {
        while let Some((ticket, result)) = self.core.poll_admin_response() {
            if let Some(reply) = self.pending_changes.remove(&ticket) {
                let response =
                    result.map_err(|error| error.to_body(handle.primary_admin_address()));
                drop(reply.send(response));
            }
        }
    }
}
