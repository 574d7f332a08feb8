//! One member of a load test. It registers, and reports what it receives to the fleet.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use gikev2::crypto::digest::sha256;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::RegistrationRejection;
use runtime::{clock, entropy};
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, mpsc};

/// The number of retries, and the delay between them, when a key server temporarily cannot register
/// a member, for example during an election.
const MAX_RETRIES: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An event that a simulated member reports to the fleet.
#[derive(Debug)]
pub enum MemberEvent {
    /// The member registered and received a policy and keys.
    Registered {
        /// The time since the member sent its first datagram.
        latency: Duration,
        sender_ids: Vec<u32>,
        /// The fingerprint of all traffic keys that the member received.
        keys: [u8; 32],
    },
    /// Registration failed, and the member will not retry.
    Failed(String),
    /// The member accepted and acknowledged a rekey.
    Rekeyed {
        /// The time at which the acknowledgement was sent.
        at: Instant,
        /// The fingerprint of all traffic keys in the rekey.
        keys: [u8; 32],
    },
    RekeyRejected(String),
}

/// Counters shared by all members, for events that are not reported individually.
#[derive(Debug, Default)]
pub struct Counters {
    /// The number of retransmitted request datagrams.
    pub retransmitted_requests: AtomicU64,
    /// The number of duplicate rekeys that members received.
    pub duplicate_rekeys: AtomicU64,
}

/// State shared by all members of a load test.
#[derive(Clone)]
pub struct FleetContext {
    /// Permits that limit the number of concurrent registrations.
    pub permits: Arc<Semaphore>,
    pub reports: mpsc::UnboundedSender<MemberEvent>,
    pub counters: Arc<Counters>,
}

/// The addresses, identity and registration parameters of one member.
pub struct MemberConfig {
    /// The local address to bind. Port 0 selects an ephemeral port.
    pub local: SocketAddr,
    pub server: SocketAddr,
    pub name: String,
    pub credentials: Credentials,
    pub key_exchange: KeyExchangeChoice,
    pub group_id: u32,
}

pub struct Member {
    member: key_servers::member::Member,
    plan: MemberConfig,
    shared: FleetContext,
}

impl Member {
    /// Creates an unregistered member and binds its socket.
    pub async fn new(plan: MemberConfig, shared: FleetContext) -> Result<Self> {
        let socket = UdpSocket::bind(plan.local)
            .await
            .with_context(|| format!("failed to bind the socket of {}", plan.name))?;
        let mut member = key_servers::member::Member::from_socket(socket);
        member.proposals = vec![IkeProposal::from_key_exchange(plan.key_exchange)];
        Ok(Self { member, plan, shared })
    }

    /// Waits for a permit, registers, and then processes rekeys until the task is aborted.
    pub async fn run(self) {
        let Self { mut member, plan, shared } = self;
        // Sending fails only if the receiver was dropped at the end of the run.
        let report = |event| drop(shared.reports.send(event));
        let permit = shared.permits.acquire().await;
        let started = clock::now();
        member.register_with(&plan.name, plan.credentials, plan.group_id, plan.server);
        let registered = finish_registration(&mut member).await;
        drop(permit);
        let counters = &shared.counters;
        counters.retransmitted_requests.fetch_add(member.retransmissions, Ordering::Relaxed);
        if let Err(reason) = registered {
            return report(MemberEvent::Failed(reason));
        }
        report(MemberEvent::Registered {
            latency: clock::now() - started,
            sender_ids: member.sender_ids.clone(),
            keys: fingerprint(&member),
        });
        loop {
            member.step(None).await;
            let duplicates = std::mem::take(&mut member.duplicate_rekeys);
            counters.duplicate_rekeys.fetch_add(duplicates, Ordering::Relaxed);
            if member.rekeys.pop().is_some() {
                report(MemberEvent::Rekeyed { at: clock::now(), keys: fingerprint(&member) });
            } else if let Some(error) = member.rekey_errors.pop() {
                report(MemberEvent::RekeyRejected(error.to_string()));
            } else if std::mem::take(&mut member.excluded) {
                report(MemberEvent::RekeyRejected("the member is excluded".to_owned()));
            }
        }
    }
}

async fn finish_registration(member: &mut key_servers::member::Member) -> Result<(), String> {
    let mut retries_left = MAX_RETRIES;
    while member.registrations == 0 {
        member.step(None).await;
        if let Some(error) = member.failures.first() {
            return Err(error.to_string());
        }
        match member.rejection.take() {
            None => {}
            Some(RegistrationRejection::RegistrationFailed) if retries_left > 0 => {
                retries_left -= 1;
                tokio::time::sleep(RETRY_DELAY).await;
                let parameters = member.parameters();
                if !member.initiator.as_mut().is_some_and(|initiator| {
                    initiator.register(clock::now(), parameters, &mut entropy::fill)
                }) {
                    return Err("registration was rejected and the IKE SA is closed".to_owned());
                }
            }
            Some(rejection) => return Err(format!("registration rejected: {rejection:?}")),
        }
    }
    let required = [
        (!member.keys.is_empty(), "traffic keys"),
        (member.sender_ids.len() == 1, "its Sender-ID"),
        (member.registration_id.is_some(), "a registration ID"),
        (member.receiver.is_some(), "a Rekey SA"),
    ];
    match required.into_iter().find(|(is_present, _)| !is_present) {
        Some((_, item)) => Err(format!("registered without {item}")),
        None => Ok(()),
    }
}

/// Returns a hash of the keys in the member's last message, so that members' keys can be compared
/// without revealing them.
fn fingerprint(member: &key_servers::member::Member) -> [u8; 32] {
    let received = member.keys.iter().filter(|(spi, _)| member.received_spis.contains(spi));
    let parts = received.flat_map(|(spi, key)| [&spi.0.to_be_bytes(), &key.material[..]].concat());
    sha256(&[&parts.collect::<Vec<_>>()])
}
