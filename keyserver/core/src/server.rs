//! The key server state machine. It handles members' IKE exchanges and applies the Raft log.
//!
//! The caller passes events to the `handle_*` methods and collects output from the `poll_*`
//! methods.
//!
//! Raft commands assign keys, SPIs, Sender-IDs and Message IDs. A message that uses such a value
//! must wait until the command is committed. Registration responses and rekeys use these values, so
//! they are never produced before [`KeyServer::apply_committed_command`] is called.

mod acknowledgements;
mod admin;
mod admission;
mod certificates;
mod clock;
mod committed_commands;
mod deliveries;
mod gdoi;
mod ike;
mod key_changes;
mod key_reset;
mod lost_evictions;
mod offline_eviction;
mod raft_proposals;
mod rate_limit;
mod receipts;
mod replication_wait;
mod role;
mod status;
mod time;
mod timers;
mod without_quorum;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gikev2::responder::Responder;
use gikev2::{Entropy, Transmit};

pub use self::admin::{AdminError, AdminRequest, AdminRequestId, AdminResponse};
pub use self::lost_evictions::Eviction;
pub use self::raft_proposals::Proposal;

use self::admin::AdminRequests;
use self::certificates::CertificateExpiries;
use self::clock::ServerClock;
use self::gdoi::GdoiServer;
use self::ike::LocalRegistrationState;
use self::key_changes::GroupRekeyProgress;
use self::key_reset::Freshness;
use self::lost_evictions::LostEvictions;
use self::raft_proposals::ProposalQueue;
use self::timers::GroupTimers;
use self::without_quorum::DegradedMode;
use crate::audit::AuditEvent;
use crate::state::State;

/// Configuration of one key server.
pub struct Config {
    /// Name of this key server, unique within the Raft cluster.
    pub name: String,
    /// Local addresses of this key server.
    ///
    /// A rekey is normally sent from the address that received the member's registration. Failing
    /// that, it is sent from the first listed address with the member's IP version. If the chosen
    /// address is `0.0.0.0` or `::`, the routing table selects the source.
    pub addresses: Vec<IpAddr>,
    /// UDP port of G-IKEv2, usually 848.
    pub port: u16,
    /// Maximum size of one GSA_REKEY datagram in bytes.
    pub fragment_size: usize,
    /// Whether a member is removed when the certificate that it registered with expires.
    pub enforce_certificate_expiry: bool,
    pub responder: gikev2::responder::Config,
}

pub struct KeyServer {
    endpoint: LocalEndpoint,
    responder: Responder,
    /// The GDOI responder and its pending registrations, if this key server serves GDOI.
    gdoi: Option<GdoiServer>,
    state: State,
    clock: ServerClock,
    role: Role,
    freshness: Freshness,
    lost_evictions: LostEvictions,
    applied_index: u64,
    /// Highest Raft log index that is known to be replicated to all reachable key servers.
    replicated_index: u64,
    proposals: ProposalQueue,
    registrations: LocalRegistrationState,
    degraded: DegradedMode,
    admin_requests: AdminRequests,
    work: BTreeMap<u32, GroupRekeyProgress>,
    timers: GroupTimers,
    certificate_expiries: CertificateExpiries,
    transmits: VecDeque<Transmit>,
    audit: VecDeque<AuditEvent>,
}

/// Name, addresses and datagram size limit of this key server.
struct LocalEndpoint {
    name: String,
    addresses: Vec<IpAddr>,
    port: u16,
    fragment_size: usize,
}

impl KeyServer {
    /// Creates a key server from `state`, which is either empty or loaded from a Raft snapshot.
    /// `unix_ms` is the wall clock in milliseconds.
    pub fn new(
        config: Config,
        state: State,
        now: Instant,
        unix_ms: u64,
        entropy: &mut dyn Entropy,
    ) -> Self {
        let mut server = Self {
            endpoint: LocalEndpoint {
                name: config.name,
                addresses: config.addresses,
                port: config.port,
                fragment_size: config.fragment_size,
            },
            responder: Responder::new(config.responder, now, entropy),
            gdoi: None,
            clock: ServerClock::new(now, unix_ms, &state),
            state,
            role: Role::NoQuorum,
            freshness: Freshness::Unconfirmed,
            lost_evictions: LostEvictions::default(),
            applied_index: 0,
            replicated_index: 0,
            proposals: ProposalQueue::default(),
            registrations: LocalRegistrationState::default(),
            degraded: DegradedMode::new(now),
            admin_requests: AdminRequests::default(),
            work: BTreeMap::new(),
            timers: GroupTimers::default(),
            certificate_expiries: CertificateExpiries::new(config.enforce_certificate_expiry),
            transmits: VecDeque::new(),
            audit: VecDeque::new(),
        };
        server.update_admission_settings();
        server
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the role that was last passed to `handle_role_update`.
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Replaces the IKE credentials. Subsequent registrations use the new credentials.
    pub fn handle_new_credentials(&mut self, credentials: gikev2::responder::Credentials) {
        self.responder.set_credentials(credentials);
    }

    /// Processes a datagram that arrived at `local` from `remote`. `unix_ms` is the wall clock in
    /// milliseconds and is used to validate certificates.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_ms: u64,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        self.clock.set_wall_clock(now, unix_ms);
        if self.handle_acknowledgement(now, local, remote, datagram) {
            self.run_pending_work(now, entropy);
            return;
        }
        if self.handle_pseudotime_query(now, local, remote, datagram) {
            return;
        }
        if self.handle_gdoi_datagram(now, local, remote, datagram, entropy) {
            self.run_pending_work(now, entropy);
            return;
        }
        self.responder.handle_datagram(now, unix_ms / 1_000, local, remote, datagram, entropy);
        self.handle_ike_events(now, entropy);
    }

    /// Processes all timers that have expired at `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.responder.handle_timeout(now, entropy);
        self.handle_ike_events(now, entropy);
        self.handle_gdoi_timeout(now, entropy);
        self.expire_registrations(now, entropy);
        self.proposals.handle_timeout(now);
        self.audit.extend(self.degraded.handle_timeout(now));
        self.run_pending_work(now, entropy);
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits
            .pop_front()
            .or_else(|| self.responder.poll_transmit())
            .or_else(|| self.gdoi.as_mut()?.responder.poll_transmit())
    }

    /// Returns the next audit event. Some events also require the caller to act, such as by
    /// generating a signing key.
    pub fn poll_audit_event(&mut self) -> Option<AuditEvent> {
        self.audit.pop_front()
    }

    /// Returns the deadline for the next call to [`Self::handle_timeout`], and the name of the
    /// timer that expires then.
    pub fn poll_timeout(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let is_primary = self.role == Role::Primary;
        let needs_tick = is_primary && !self.proposals.has_pending_heartbeat_command();
        let tick = needs_tick.then(|| (self.clock.tick_due(), "tick"));
        let certificates = self.certificate_expiries.next_check(now, &self.clock);
        [
            self.responder.poll_timeout(),
            self.gdoi.as_ref().and_then(|gdoi| gdoi.responder.poll_timeout()),
            self.proposals.poll_timeout().map(|due| (due, "proposal")),
            self.registrations.poll_timeout().map(|due| (due, "registration")),
            self.timers.next_deadline(now).filter(|_| is_primary).map(|due| (due, "rekey")),
            self.next_delivery_time().map(|due| (due, "delivery")),
            self.degraded.poll_timeout().map(|due| (due, "quorum")),
            certificates.map(|due| (due, "certificates")),
            self.freshness.reset().and_then(|it| Some((it.retry_at()?, "reset"))),
            tick,
        ]
        .into_iter()
        .flatten()
        .min_by_key(|(due, _)| *due)
    }

    /// Runs all pending work that the last event may have unblocked.
    fn run_pending_work(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.request_state_confirmation(now, entropy);
        if !self.clock.is_synced(&self.role) {
            return;
        }
        if self.role == Role::Primary {
            self.continue_key_reset(now, entropy);
        }
        let mut groups = self.timers.take_due_groups(now, &self.state);
        if self.freshness.reset().is_some() {
            groups.clear();
        }
        self.prepare_for_lost_quorum(now, &groups, entropy);
        self.reapply_lost_evictions(now, entropy);
        if self.role != Role::Primary {
            return;
        }
        self.remove_expired_members(now, entropy);
        self.start_due_rekeys(now, &groups, entropy);
        self.deliver_rekeys(now, entropy);
        self.propose_tick_if_idle(now, entropy);
    }

    /// Returns the name of a group, or its ID as a string if the group does not exist.
    pub fn group_name(&self, group_id: u32) -> String {
        self.state
            .group(group_id)
            .map_or_else(|| group_id.to_string(), |group| group.policy.name.clone())
    }
}

/// The role of this key server in the Raft cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// This key server is the Raft leader. It plans and delivers rekeys.
    Primary,
    Secondary {
        /// Name of the primary (Raft leader), if known.
        primary: Option<String>,
    },
    /// No Raft leader is reachable, so nothing new can be committed. Members can still receive
    /// previously committed keys and Sender-IDs.
    NoQuorum,
}
