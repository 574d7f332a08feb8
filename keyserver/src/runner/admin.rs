//! Runs admin API requests on the event loop task. A request that changes state gets its response
//! once Raft has committed or rejected the change.

use std::collections::BTreeMap;

use crds::admin::error::{ErrorBody, ErrorCode};
use keyserver_core::server::{AdminAnswer, AdminError, AdminRequest, AdminTicket};
use runtime::entropy;
use tokio::sync::{mpsc, oneshot};

use super::{Links, Runner};
use crate::raft::Role;

/// A closure that the admin API runs on the event loop task.
pub type Question = Box<dyn FnOnce(&mut Runner, &Links) + Send>;

/// Handle through which the admin API sends requests to the event loop.
#[derive(Clone)]
pub struct RunnerHandle {
    sender: mpsc::Sender<Question>,
}

type Outcome = Result<AdminAnswer, ErrorBody>;

/// Response channels of admin changes that are waiting for a Raft commit.
pub(super) type Pending = BTreeMap<AdminTicket, oneshot::Sender<Outcome>>;

impl RunnerHandle {
    /// Creates a handle and the event loop's receiver.
    pub fn channel() -> (Self, mpsc::Receiver<Question>) {
        let (sender, receiver) = mpsc::channel(64);
        (Self { sender }, receiver)
    }

    /// Runs a closure on the event loop task and returns its result. Fails with
    /// [`ErrorCode::Internal`] if the event loop has exited.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Runner, &Links) -> T + Send + 'static,
    ) -> Result<T, ErrorBody> {
        let (reply, answer) = oneshot::channel();
        // Ignore a failed send, which means that the client is no longer waiting.
        let question: Question =
            Box::new(move |runner, links| drop(reply.send(question(runner, links))));
        let sent = self.sender.send(question).await;
        sent.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    /// Submits a change and waits until it is committed or rejected.
    pub(crate) async fn change(&self, request: AdminRequest) -> Outcome {
        let committed = self.ask(|runner, links| runner.change(links, request));
        committed.await?.await.map_err(|_| stopping())?
    }
}

fn stopping() -> ErrorBody {
    ErrorBody {
        code: ErrorCode::Internal,
        message: "this key server is stopping; retry on another key server".to_owned(),
        primary: None,
    }
}

impl Links {
    /// Returns the primary's admin address, or `None` if the primary is unknown or is this key
    /// server.
    pub(crate) fn primary_admin_address(&self) -> Option<String> {
        match &*self.role.borrow() {
            Role::Replica {
                primary: Some(primary),
            } => Some(primary.admin_address.clone()),
            Role::Replica { primary: None } | Role::Primary { .. } | Role::Joining => None,
        }
    }

    /// Fails with a not-primary error unless this key server is the primary.
    pub(crate) fn check_primary(&self) -> Result<(), ErrorBody> {
        if matches!(*self.role.borrow(), Role::Primary { .. }) {
            return Ok(());
        }
        Err(AdminError::NotPrimary.to_body(self.primary_admin_address()))
    }
}

impl Runner {
    fn change(&mut self, links: &Links, request: AdminRequest) -> oneshot::Receiver<Outcome> {
        let (reply, outcome) = oneshot::channel();
        let now = runtime::clock::now();
        match self.core.handle_admin(now, request, &mut entropy::fill) {
            Ok(ticket) => drop(self.pending.insert(ticket, reply)),
            Err(error) => drop(reply.send(Err(error.to_body(links.primary_admin_address())))),
        }
        outcome
    }

    /// Sends the results of completed admin changes to the waiting clients.
    pub(super) fn answer_administrators(&mut self, links: &Links) {
        while let Some((ticket, result)) = self.core.poll_admin() {
            if let Some(reply) = self.pending.remove(&ticket) {
                let refused = result.map_err(|error| error.to_body(links.primary_admin_address()));
                drop(reply.send(refused));
            }
        }
    }
}
