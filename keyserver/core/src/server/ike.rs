//! G-IKEv2 registration: authorises the request, commits it through Raft and sends the response.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::responder::{Event, IkeSaHandle, RegistrationHandle, RegistrationRequest};
use gikev2::wire::{Identification, NotifyType};

use super::rate_limit::RegistrationRateLimiter;
use super::{KeyServer, Role};
use crate::audit::{AuditEvent, RejectionCause};
use crate::identity::MemberIdentity;
use crate::outcome::Outcome;
use crate::registration;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, RegisterParams};
use crate::state::group::Group;
use crate::state::key_tree::REGISTRATION_ENTROPY_LEN;
use crate::state::spi::DataSpi;

/// Maximum time for a registration to be committed. Shorter than the IKE responder's own timeout.
const REGISTRATION_COMMIT_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a registration may wait for its group to be created and get keys. The first members can
/// start before their group does.
///
/// The wait ends before the member would fail over to another key server.
const GROUP_READY_TIMEOUT: Duration = Duration::from_millis(800);

/// Registration state that is not replicated: pending requests, completed registrations and the
/// rate limiter.
#[derive(Debug, Default)]
pub(super) struct LocalRegistrationState {
    deferred: Vec<IncomingRegistration>,
    uncommitted: BTreeMap<CommandKey, PendingRegistration>,
    sessions: BTreeMap<IkeSaHandle, Vec<(u32, u64)>>,
    /// The Unix time in milliseconds of the last acknowledgement, by registration ID.
    pub(super) acknowledged_at: BTreeMap<u64, u64>,
    pub(super) rate_limiter: RegistrationRateLimiter,
}

/// A registration request that has not been proposed to Raft yet.
#[derive(Debug)]
struct IncomingRegistration {
    handle: RegistrationHandle,
    request: Box<RegistrationRequest>,
    /// Deadline for the group and its keys to become available.
    defer_until: Instant,
}

#[derive(Debug)]
struct PendingRegistration {
    peer: RegisteringPeer,
    group_id: u32,
    deadline: Instant,
}

/// The identity and address of a registering member, with the handle for responding to it.
#[derive(Debug)]
struct RegisteringPeer {
    handle: RegistrationHandle,
    identity: MemberIdentity,
    remote: SocketAddr,
}

impl LocalRegistrationState {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let pending = self.uncommitted.values().map(|pending| pending.deadline);
        let deferred = self.deferred.iter().map(|incoming| incoming.defer_until);
        pending.chain(deferred).min()
    }
}

impl KeyServer {
    pub(super) fn handle_ike_events(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        while let Some(event) = self.responder.poll_event() {
            match event {
                Event::Registration { handle, request } => {
                    let incoming = IncomingRegistration {
                        handle,
                        request,
                        defer_until: now + GROUP_READY_TIMEOUT,
                    };
                    self.handle_registration(now, incoming, entropy);
                }
                Event::Left { ike_sa, identity, group, reason, remote } => {
                    let id = group.group_id();
                    self.audit.push_back(AuditEvent::Left {
                        group: id.map_or_else(String::new, |id| self.group_name(id)),
                        identity: identity.to_string(),
                        remote,
                        policy_unusable: reason == NotifyType::NO_PROPOSAL_CHOSEN,
                    });
                    self.handle_member_left(now, ike_sa, &identity, &group, entropy);
                }
                Event::Authenticated { identity, remote, .. } => {
                    let identity = identity.to_string();
                    self.audit.push_back(AuditEvent::Authenticated { identity, remote });
                }
                // Ignore this event. This key server rekeys only with GSA_REKEY messages, never
                // over a member's IKE SA.
                Event::InbandRekeyed { .. } => {}
                Event::Closed { ike_sa, .. } => {
                    self.registrations.sessions.remove(&ike_sa);
                    self.degraded.handle_ike_sa_closed(ike_sa);
                }
                Event::Rejected { remote, identity, reason } => {
                    let identity = identity.map(|identity| identity.to_string());
                    self.audit.push_back(AuditEvent::Rejected { remote, identity, reason });
                }
            }
        }
    }

    fn handle_registration(
        &mut self,
        now: Instant,
        incoming: IncomingRegistration,
        entropy: &mut dyn Entropy,
    ) {
        let handle = incoming.handle;
        let request = &*incoming.request;
        let certificate = request.certificate.as_ref();
        let identity = MemberIdentity::new(&request.identity, certificate.map(|it| it.subject()));
        let peer = RegisteringPeer { handle, identity, remote: request.remote };
        match self.propose_registration(now, &peer, request, entropy) {
            Ok(Some((key, group_id))) => {
                let pending = PendingRegistration {
                    peer,
                    group_id,
                    deadline: now + REGISTRATION_COMMIT_TIMEOUT,
                };
                self.registrations.uncommitted.insert(key, pending);
            }
            Ok(None) => {}
            Err(RejectionCause::GroupNotFound | RejectionCause::NoKeys)
                if now < incoming.defer_until =>
            {
                self.registrations.deferred.push(incoming);
            }
            Err(cause) => {
                let group = self.requested_group_name(&request.group);
                self.reject_registration(now, &peer, group, cause, entropy);
            }
        }
    }

    /// Authorises a registration and proposes it to Raft. Returns the command's ID and the group
    /// ID.
    ///
    /// Returns `None` if there is no quorum and this key server accepted the registration on its
    /// own.
    fn propose_registration(
        &mut self,
        now: Instant,
        peer: &RegisteringPeer,
        request: &RegistrationRequest,
        entropy: &mut dyn Entropy,
    ) -> Result<Option<(CommandKey, u32)>, RejectionCause> {
        let handle = peer.handle;
        let identity = &peer.identity;
        let (group_id, group) = self.find_requested_group(&request.group)?;
        registration::authorise_gikev2(group, identity, request)?;
        self.check_registration_rate(now, group_id, identity)?;
        if self.role == Role::NoQuorum {
            self.register_without_quorum(now, handle, group_id, identity, request, entropy)?;
            return Ok(None);
        }
        let certificate = request.certificate.as_ref();
        let mut other_names = identity.alternative_names_with_expiry(certificate);
        if registration::is_gdoi_capable(group, identity, certificate) {
            other_names.push(MemberIdentity::new_gdoi_capable_marker());
        }
        let used = request.used_traffic_keys.iter();
        let register = RegisterParams {
            group_id,
            identity: identity.clone(),
            other_names,
            sender_ids: request.sender_ids.map_or(0, |requested| requested.max(1)),
            local: request.local,
            remote: request.remote,
            acknowledges: request.supports_rekey_acks,
            acknowledgement_key: SecretBytes::from(&request.acknowledgement_key),
            fragmentation: request.fragmentation,
            used_traffic_keys: used.map(|spi| DataSpi::from(*spi)).collect(),
            tree_entropy: SecretBytes::random(REGISTRATION_ENTROPY_LEN, entropy),
            key_server: self.endpoint.name.clone(),
        };
        let key = self.propose_action(now, Action::Register(Box::new(register)), entropy);
        Ok(Some((key, group_id)))
    }

    /// Looks up the group that a member requested and returns it with its ID. A group gives out no
    /// keys while its evictions may be incomplete.
    pub(super) fn find_requested_group(
        &self,
        group: &Identification,
    ) -> Result<(u32, &Group), RejectionCause> {
        let group_id = group.group_id().ok_or(RejectionCause::NonNumericGroupId)?;
        let group = self.state.group(group_id).ok_or(RejectionCause::GroupNotFound)?;
        if group.policy.is_closed() || self.lost_evictions.has_group(&group.policy.name) {
            return Err(RejectionCause::NoKeys);
        }
        Ok((group_id, group))
    }

    /// Returns the name of the requested group. If the group does not exist, returns the requested
    /// identifier as text.
    pub(super) fn requested_group_name(&self, group: &Identification) -> String {
        let id = group.group_id();
        id.map_or_else(|| group.to_string(), |id| self.group_name(id))
    }

    /// Retries the registrations that arrived before their group or its keys existed.
    pub(super) fn retry_deferred_registrations(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        for incoming in std::mem::take(&mut self.registrations.deferred) {
            self.handle_registration(now, incoming, entropy);
        }
    }

    /// Sends the response to the member whose `Register` command was committed.
    pub(super) fn complete_registration(
        &mut self,
        now: Instant,
        key: &CommandKey,
        outcome: &Outcome,
        entropy: &mut dyn Entropy,
    ) {
        let Some(pending) = self.registrations.uncommitted.remove(key) else {
            return self.complete_gdoi_registration(key, outcome, entropy);
        };
        let peer = pending.peer;
        let group_id = pending.group_id;
        let group = self.group_name(group_id);
        let time = self.clock.timestamp(now, &self.role);
        let granted =
            registration::registration_id_from_outcome(outcome).and_then(|registration_id| {
                let group = self.state.group(group_id);
                let grant = group.and_then(|group| {
                    registration::build_registration_response(group, registration_id, time)
                });
                grant.ok_or(RejectionCause::Internal)
            });
        let grant = match granted {
            Ok(grant) => grant,
            Err(cause) => return self.reject_registration(now, &peer, group, cause, entropy),
        };
        let registration_id = grant.registration_id;
        let sender_ids = grant.keys.sender_ids.clone();
        let handle = peer.handle;
        // Track the registration only if the response was sent. Sending fails if the member has
        // abandoned the exchange. The abandoned registration is already committed to Raft, but the
        // member's next registration replaces it.
        if self.responder.accept(now, handle, grant, entropy).is_ok() {
            let session = self.registrations.sessions.entry(handle.ike_sa());
            session.or_default().push((group_id, registration_id));
            self.audit.push_back(AuditEvent::Registered {
                group,
                identity: peer.identity.to_string(),
                registration_id,
                remote: peer.remote,
                sender_ids,
                gdoi: false,
            });
        }
    }

    pub(super) fn expire_registrations(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let is_due = |incoming: &mut IncomingRegistration| incoming.defer_until <= now;
        let deferred = self.registrations.deferred.extract_if(.., is_due);
        for incoming in deferred.collect::<Vec<_>>() {
            self.handle_registration(now, incoming, entropy);
        }
        let timed_out = |pending: &PendingRegistration| pending.deadline <= now;
        self.reject_uncommitted_registrations_if(now, RejectionCause::TimedOut, timed_out, entropy);
    }

    /// Rejects all uncommitted registrations because the quorum was lost.
    pub(super) fn reject_uncommitted_registrations(
        &mut self,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) {
        self.reject_uncommitted_registrations_if(now, RejectionCause::NoQuorum, |_| true, entropy);
    }

    fn reject_uncommitted_registrations_if(
        &mut self,
        now: Instant,
        cause: RejectionCause,
        should_reject: impl Fn(&PendingRegistration) -> bool,
        entropy: &mut dyn Entropy,
    ) {
        let all = &mut self.registrations.uncommitted;
        let rejected: Vec<_> = all.extract_if(.., |_, pending| should_reject(pending)).collect();
        for (key, pending) in rejected {
            self.proposals.withdraw(&key);
            let group = self.group_name(pending.group_id);
            self.reject_registration(now, &pending.peer, group, cause, entropy);
        }
    }

    fn reject_registration(
        &mut self,
        now: Instant,
        peer: &RegisteringPeer,
        group: String,
        cause: RejectionCause,
        entropy: &mut dyn Entropy,
    ) {
        let rejection = registration::to_wire_rejection(cause);
        // Ignore a stale handle, which means that the member no longer waits for a response.
        let _stale = self.responder.reject(now, peer.handle, rejection, entropy);
        self.audit.push_back(AuditEvent::RegistrationDenied {
            group,
            identity: peer.identity.to_string(),
            remote: peer.remote,
            cause,
        });
    }

    fn handle_member_left(
        &mut self,
        now: Instant,
        ike_sa: IkeSaHandle,
        identity: &Identification,
        group: &Identification,
        entropy: &mut dyn Entropy,
    ) {
        let Some(group_id) = group.group_id() else {
            return;
        };
        let session = self.registrations.sessions.get(&ike_sa).into_iter();
        let over_this_sa = session.flatten().rfind(|(id, _)| *id == group_id);
        let registration_id = over_this_sa.map(|(_, id)| *id).or_else(|| {
            let members = &self.state.group(group_id)?.members;
            let member = members.find_by_identity(&MemberIdentity::new(identity, None))?;
            Some(member.registration_id)
        });
        if let Some(registration_id) = registration_id {
            self.propose_member_removal(now, group_id, vec![registration_id], entropy);
        }
    }
}
