//! The task that owns `keyserver-core`: datagrams, committed commands, timers, administrators and
//! role changes go in; datagrams, proposals, answers and audit records come out.
//!
//! Everything slow (consensus, encryption of keys, generation of keys) runs in tasks of its own and
//! comes back as a message, so that a datagram never waits for a disk.

mod admin;
mod application;
mod audit;
mod latency;
mod replication;
mod status;
mod volume;

use std::time::{Duration, Instant};

use keyserver_core::secret::SecretBytes;
use keyserver_core::server::{self, KeyServer};
use keyserver_core::state::State;
use keyserver_core::state::command::CommandKey;
use runtime::entropy;
use runtime::standstill::Clocks;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;
use zeroize::Zeroizing;

pub use admin::{Question, RunnerHandle};
pub use application::{Committed, RunnerApplication};

use crate::config::{Config, ExpiredMembers};
use crate::ike;
use crate::messages;
use crate::metrics::{Metrics, figure};
use crate::multicast::Route;
use crate::raft::Role;
use crate::raft_types::{CommandOctets, SigningKeys};
use crate::shared::publish;
use crate::signing_key;
use crate::udp::{Datagram, Sockets};
use application::Standing;
use audit::{AuditLog, SigningKeyWanted};
use volume::Volume;

/// How long a proposal may wait for a majority before it is given back.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Datagrams handled in a row before anything else is looked at.
const BURST: usize = 32;
/// How often figures that only change slowly are published.
const OBSERVATION: Duration = Duration::from_secs(2);

/// The runner's ways to the consensus, which starts after it.
pub type Links = crate::raft::Links<RunnerApplication>;

/// A signing key that was generated.
struct GeneratedKey {
    group_id: u32,
    group: String,
    private_key: Zeroizing<Vec<u8>>,
}

/// Owns the key server's decisions and its sockets.
pub struct Runner {
    pub(crate) core: KeyServer,
    sockets: Sockets,
    metrics: Metrics,
    audit_log: AuditLog,
    pending: admin::Pending,
    name: String,
    started: Instant,
    clocks: Clocks,
    volume: Volume,
    failed_proposals: Lane<CommandKey>,
    generated_keys: Lane<GeneratedKey>,
    signing_keys: watch::Sender<SigningKeys>,
    standing: watch::Sender<Standing>,
    /// The term in which this key server last became the primary.
    primary_term: u64,
    /// Whether the store holds evictions that this key server has yet to repeat.
    has_saved_evictions: bool,
}

/// What comes back from a task of its own.
struct Lane<T> {
    sender: mpsc::UnboundedSender<T>,
    receiver: mpsc::UnboundedReceiver<T>,
}

impl<T> Lane<T> {
    fn new() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver }
    }
}

impl Runner {
    /// A runner that serves members on `sockets`.
    pub fn new(
        config: &Config,
        credentials: ike::Credentials,
        sockets: Sockets,
        metrics: Metrics,
    ) -> Self {
        let mut responder = gikev2::responder::Config::new(credentials.members.identity.clone());
        responder.set_credentials(credentials.members);
        let now = runtime::clock::now();
        let own = server::Config {
            name: config.name.clone(),
            addresses: sockets.addresses(),
            port: config.ike.port,
            fragment_size: responder.fragment_size,
            ends_with_certificate: config.authentication.expired_members == ExpiredMembers::Exclude,
            responder,
        };
        let mut core = KeyServer::new(own, State::new(), now, unix_ms(), &mut entropy::fill);
        credentials.routers.hand_to(&mut core);
        Self {
            core,
            sockets,
            audit_log: AuditLog::new(metrics.clone()),
            metrics,
            pending: admin::Pending::new(),
            name: config.name.clone(),
            started: now,
            clocks: Clocks::read(),
            volume: Volume::new(config.data_directory.clone()),
            failed_proposals: Lane::new(),
            generated_keys: Lane::new(),
            signing_keys: watch::Sender::default(),
            standing: watch::Sender::default(),
            primary_term: 0,
            has_saved_evictions: false,
        }
    }

    /// The keys that sign rekeys in the state it holds, as they change.
    pub fn signing_keys(&self) -> watch::Receiver<SigningKeys> {
        self.signing_keys.subscribe()
    }

    /// Works until the consensus is gone.
    pub async fn run(
        mut self,
        mut committed: mpsc::Receiver<Committed>,
        mut questions: mpsc::Receiver<Question>,
        mut renewed: mpsc::Receiver<ike::Credentials>,
        mut links: oneshot::Receiver<Links>,
    ) {
        // While the consensus starts it restores the state; members and administrators wait.
        let mut links = loop {
            tokio::select! {
                biased;
                entry = committed.recv() => match entry {
                    Some(apply) => apply(&mut self.core),
                    None => return,
                },
                started = &mut links => match started {
                    Ok(links) => break links,
                    Err(_) => return,
                },
            }
        };
        // What was restored from the disk happened before this process, which told and counted it then.
        while self.core.poll_audit().is_some() {}
        let saved = links.store.saved_evictions();
        self.has_saved_evictions = !saved.is_empty();
        self.core.restore_evictions(saved.to_vec());
        self.take_role(&mut links);
        publish(&self.signing_keys, self.core.signing_keys());
        let mut observation = tokio::time::interval(OBSERVATION);
        observation.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.flush(&links);
            let due = self.core.poll_timeout(runtime::clock::now());
            let deadline = due.map(|(deadline, _)| deadline);
            tokio::select! {
                biased;
                entry = committed.recv() => match entry {
                    Some(apply) => apply(&mut self.core),
                    None => return,
                },
                changed = links.role.changed() => match changed {
                    Ok(()) => self.take_role(&mut links),
                    Err(_) => return,
                },
                index = replication::held_by_all(&links.raft, self.core.awaits_replication()) => {
                    self.core.handle_replicated(runtime::clock::now(), index, &mut entropy::fill);
                }
                () = until(deadline) => self.core.handle_timeout(runtime::clock::now(), &mut entropy::fill),
                Some(key) = self.failed_proposals.receiver.recv() => {
                    self.core.handle_proposal_failed(runtime::clock::now(), &key);
                }
                Some(key) = self.generated_keys.receiver.recv() => self.take_generated_key(key),
                // The admin endpoint ends a little before the consensus.
                Some(question) = questions.recv() => question(&mut self, &links),
                Some(credentials) = renewed.recv() => {
                    self.core.handle_credentials(credentials.members);
                    credentials.routers.hand_to(&mut self.core);
                }
                // Before datagrams, of which there may be more than can be handled.
                _ = observation.tick() => {
                    self.look_at_clocks();
                    self.volume.look(&self.metrics);
                    self.observe(&links);
                }
                datagram = self.sockets.receive() => self.receive(datagram),
            }
        }
    }

    fn take_role(&mut self, links: &mut Links) {
        let role = links.role.borrow_and_update().clone();
        let (term, _) = status::progress(&links.raft);
        let role = match role {
            Role::Primary {
                term, witnessed, ..
            } => {
                self.primary_term = term;
                if !witnessed {
                    self.core.start_reset();
                }
                server::Role::Primary
            }
            Role::Replica {
                primary: Some(primary),
            } => server::Role::Secondary {
                primary: Some(primary.name),
            },
            Role::Replica { primary: None } | Role::Joining => server::Role::NoQuorum,
        };
        let (primary, quorum) = (
            role == server::Role::Primary,
            role != server::Role::NoQuorum,
        );
        self.metrics.primary.set(primary.into());
        self.metrics.quorum.set(quorum.into());
        self.core
            .handle_role(runtime::clock::now(), role, term, &mut entropy::fill);
    }

    /// Whether this machine stood still shows in its clocks.
    fn look_at_clocks(&mut self) {
        let clocks = Clocks::read();
        let stood = clocks.stood_since(&self.clocks);
        self.core
            .handle_standstill(clocks.monotonic, stood, &mut entropy::fill);
        self.clocks = clocks;
    }

    fn receive(&mut self, first: Datagram) {
        self.look_at_clocks();
        let now = runtime::clock::now();
        let unix_ms = unix_ms();
        for datagram in burst(first, || self.sockets.try_receive()) {
            if opens_registration(&datagram.octets) {
                self.audit_log.registration_begins(now, datagram.remote);
            }
            self.core.handle_datagram(
                now,
                unix_ms,
                datagram.local,
                datagram.remote,
                &datagram.octets,
                &mut entropy::fill,
            );
        }
    }

    /// Sends, proposes and tells everything that is there.
    fn flush(&mut self, links: &Links) {
        // A rekey that is due after a restored snapshot must not leave before the restore is noticed.
        self.look_at_clocks();
        let now = runtime::clock::now();
        let standing = Standing {
            current: self.core.is_current(),
            accepting_term: self.core.accepts_commands().then_some(self.primary_term),
        };
        publish(&self.standing, standing);
        if self.has_saved_evictions && !self.core.is_restoring_evictions() {
            self.has_saved_evictions = false;
            let store = links.store.clone();
            // A failed write stops the process through `Store::failure`.
            tokio::spawn(async move { store.clear_saved_evictions().await });
        }
        while let Some(proposal) = self.core.poll_proposal() {
            self.audit_log
                .proposed(now, &proposal.command.action, &self.core);
            self.propose(links, proposal);
        }
        while let Some(transmit) = self.core.poll_transmit() {
            let to = transmit.remote.ip();
            let multicast = to.is_multicast().then(|| {
                let (hop_limit, interface) = self.core.multicast_route(to).unwrap_or((1, None));
                Route {
                    hop_limit,
                    interface,
                }
            });
            self.sockets.send(&transmit, multicast);
        }
        while let Some(event) = self.core.poll_audit() {
            if let Some(wanted) = self.audit_log.record(now, event) {
                self.generate_key(wanted);
            }
        }
        self.answer_administrators(links);
    }

    fn propose(&self, links: &Links, proposal: server::Proposal) {
        let (failed, links) = (self.failed_proposals.sender.clone(), links.clone());
        let key = proposal.key;
        let octets = match proposal.command.encode() {
            Ok(octets) => CommandOctets::new(octets),
            Err(error) => {
                tracing::warn!(%error, "cannot encode a command");
                return;
            }
        };
        let is_primary = *self.core.role() == server::Role::Primary;
        tokio::spawn(async move {
            let committed = if is_primary {
                let written = tokio::time::timeout(PROPOSAL_TIMEOUT, links.write(octets)).await;
                matches!(written, Ok(Ok(_)))
            } else {
                links.propose(octets, PROPOSAL_TIMEOUT).await.is_ok()
            };
            if !committed {
                tracing::debug!("a command was not committed; retrying");
                // The runner has ended otherwise, and with it the command.
                let _ = failed.send(key);
            }
        });
    }

    fn generate_key(&self, wanted: SigningKeyWanted) {
        let generated = self.generated_keys.sender.clone();
        tokio::task::spawn_blocking(move || match signing_key::generate(wanted.algorithm) {
            Ok(material) => drop(generated.send(GeneratedKey {
                group_id: wanted.group_id,
                group: wanted.group,
                private_key: material.private_key,
            })),
            Err(error) => {
                runtime::tell!(&messages::SIGNING_KEY_FAILED, group = wanted.group, %error);
            }
        });
    }

    fn take_generated_key(&mut self, mut key: GeneratedKey) {
        let private_key = SecretBytes::new(std::mem::take(&mut *key.private_key));
        let now = runtime::clock::now();
        let label = key.group.clone();
        if let Err(error) =
            self.core
                .handle_signing_key(now, key.group_id, label, private_key, &mut entropy::fill)
        {
            tracing::info!(group = key.group, %error, "discarding a generated signing key that is not needed");
        }
    }

    fn observe(&self, links: &Links) {
        publish(&self.signing_keys, self.core.signing_keys());
        let now = runtime::clock::now();
        let (term, lag) = status::progress(&links.raft);
        self.metrics.term.set(figure(term));
        self.metrics.commit_lag.set(figure(lag));
        self.metrics.observe_voters(status::voters(links));
        self.metrics.observe_peers(&status::exchanged(links));
        let unix_seconds = runtime::clock::since_epoch().as_secs_f64();
        self.metrics.observe_groups(&self.groups(now), unix_seconds);
    }
}

/// `first` and what `next` gives, [`BURST`] at most. What is not handled is not taken either.
fn burst<T>(first: T, next: impl FnMut() -> Option<T>) -> impl Iterator<Item = T> {
    std::iter::once(first)
        .chain(std::iter::from_fn(next))
        .take(BURST)
}

fn unix_ms() -> u64 {
    u64::try_from(runtime::clock::since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// Whether a datagram is an IKE_SA_INIT request (RFC 7296 §3.1), after a possible non-ESP marker.
fn opens_registration(octets: &[u8]) -> bool {
    let message = octets.strip_prefix(&[0; 4]).unwrap_or(octets);
    match message.get(8..20) {
        Some([.., 34, flags]) => flags & 0x20 == 0,
        // A router knows no cookie of ours yet.
        Some([cookie @ .., _, 0x10, 2, _]) => cookie == [0; 8],
        _ => false,
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_leaves_in_the_queue_what_it_does_not_handle() {
        let mut queue: std::collections::VecDeque<usize> = (1..100).collect();
        let taken: Vec<usize> = burst(0, || queue.pop_front()).collect();
        assert_eq!(taken, (0..BURST).collect::<Vec<_>>());
        assert_eq!(queue.front(), Some(&BURST), "the next burst goes on here");
    }
}
