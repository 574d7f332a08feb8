//! The admin API's way into the runner: what administrators ask runs in its task, and changes are answered when the log has
//! spoken.

use std::collections::BTreeMap;

use crds::admin::error::{ErrorBody, ErrorCode};
use keyserver_core::server::{AdminAnswer, AdminError, AdminRequest, AdminTicket};
use runtime::entropy;
use tokio::sync::{mpsc, oneshot};

use super::{Links, Runner};
use crate::raft::Role;

/// Runs in the runner's task.
pub type Question = Box<dyn FnOnce(&mut Runner, &Links) + Send>;

/// The admin endpoint's end of its channel to the runner.
#[derive(Clone)]
pub struct RunnerHandle {
    sender: mpsc::Sender<Question>,
}

type Outcome = Result<AdminAnswer, ErrorBody>;

/// Changes that wait for the log.
pub(super) type Pending = BTreeMap<AdminTicket, oneshot::Sender<Outcome>>;

impl RunnerHandle {
    /// A handle, and the runner's end.
    pub fn channel() -> (Self, mpsc::Receiver<Question>) {
        let (sender, receiver) = mpsc::channel(64);
        (Self { sender }, receiver)
    }

    /// Asks and waits for the answer.
    /// Errors: [`ErrorCode::Internal`] when the runner has ended.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Runner, &Links) -> T + Send + 'static,
    ) -> Result<T, ErrorBody> {
        let (reply, answer) = oneshot::channel();
        // An administrator who has gone needs no answer.
        let question: Question =
            Box::new(move |runner, links| drop(reply.send(question(runner, links))));
        let sent = self.sender.send(question).await;
        sent.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    /// Has a change made, and waits until it is committed or refused.
    pub(crate) async fn change(&self, request: AdminRequest) -> Outcome {
        let committed = self.ask(|runner, links| runner.change(links, request));
        committed.await?.await.map_err(|_| stopping())?
    }
}

fn stopping() -> ErrorBody {
    ErrorBody {
        code: ErrorCode::Internal,
        message: "this key server is stopping; ask another one".to_owned(),
        primary: None,
    }
}

impl Links {
    /// Admin address of the primary, when it is another key server and known.
    pub(crate) fn primary_admin_address(&self) -> Option<String> {
        match &*self.role.borrow() {
            Role::Replica {
                primary: Some(primary),
            } => Some(primary.admin_address.clone()),
            Role::Replica { primary: None } | Role::Primary { .. } | Role::Joining => None,
        }
    }

    /// The refusal of a key server that does not lead.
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

    /// Passes on the answers that are there.
    pub(super) fn answer_administrators(&mut self, links: &Links) {
        while let Some((ticket, result)) = self.core.poll_admin() {
            if let Some(reply) = self.pending.remove(&ticket) {
                let refused = result.map_err(|error| error.to_body(links.primary_admin_address()));
                drop(reply.send(refused));
            }
        }
    }
}
