//! G-IKEv2 registration: authorises the request, commits it through Raft and sends the response.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::responder::{Event, IkeSaHandle, RegistrationHandle, RegistrationRequest};
use gikev2::wire::{Identification, NotifyType};

use super::rate_limit::Pace;
use super::{KeyServer, Role};
use crate::audit::{AuditEvent, RefusalCause};
use crate::identity::MemberIdentity;
use crate::outcome::Outcome;
use crate::registration;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, Register};
use crate::state::group::Group;
use crate::state::key_tree::JOIN_ENTROPY_OCTETS;
use crate::state::spi::DataSpi;

/// Maximum time for a registration to be committed. Shorter than the IKE responder's own timeout.
const DECISION_TIME: Duration = Duration::from_secs(20);

/// Maximum time that a registration waits for its group to be created and get its first keys, which
/// happens while the first members start. Shorter than the timeout after which a member tries the
/// next key server.
const TOO_EARLY: Duration = Duration::from_millis(800);

/// Local registration state: the pending requests, the registrations made over each IKE SA, and the
/// rate limiter.
#[derive(Debug, Default)]
pub(super) struct Registrations {
    early: Vec<Asked>,
    waiting: BTreeMap<CommandKey, Waiting>,
    sessions: BTreeMap<IkeSaHandle, Vec<(u32, u64)>>,
    pub(super) pace: Pace,
}

/// A registration request that has not been proposed to Raft yet.
#[derive(Debug)]
struct Asked {
    handle: RegistrationHandle,
    request: Box<RegistrationRequest>,
    /// Deadline for the group and its keys to become available.
    patient_until: Instant,
}

#[derive(Debug)]
struct Waiting {
    applicant: Applicant,
    group_id: u32,
    deadline: Instant,
}

/// The identity and address of a registering member, with the handle for responding to it.
#[derive(Debug)]
struct Applicant {
    handle: RegistrationHandle,
    identity: MemberIdentity,
    remote: SocketAddr,
}

impl Registrations {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let waiting = self.waiting.values().map(|waiting| waiting.deadline);
        let early = self.early.iter().map(|asked| asked.patient_until);
        waiting.chain(early).min()
    }
}

impl KeyServer {
    pub(super) fn handle_ike_events(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        while let Some(event) = self.responder.poll_event() {
            match event {
                Event::Registration { handle, request } => {
                    let asked = Asked {
                        handle,
                        request,
                        patient_until: now + TOO_EARLY,
                    };
                    self.handle_registration(now, asked, entropy);
                }
                Event::Left {
                    ike_sa,
                    identity,
                    group,
                    reason,
                    remote,
                } => {
                    let id = group.group_id();
                    self.audit.push_back(AuditEvent::Left {
                        group: id.map_or_else(String::new, |id| self.group_name(id)),
                        identity: identity.to_string(),
                        remote,
                        policy_unusable: reason == NotifyType::NO_PROPOSAL_CHOSEN,
                    });
                    self.handle_left(now, ike_sa, &identity, &group, entropy);
                }
                Event::Authenticated {
                    identity, remote, ..
                } => {
                    let identity = identity.to_string();
                    self.audit
                        .push_back(AuditEvent::Authenticated { identity, remote });
                }
                // This key server never rekeys in-band. It only sends GSA_REKEY messages.
                Event::InbandRekeyed { .. } => {}
                Event::Closed { ike_sa, .. } => {
                    self.registrations.sessions.remove(&ike_sa);
                    self.emergency.ike_sa_closed(ike_sa);
                }
                Event::Rejected {
                    remote,
                    identity,
                    reason,
                } => {
                    let identity = identity.map(|identity| identity.to_string());
                    self.audit.push_back(AuditEvent::Rejected {
                        remote,
                        identity,
                        reason,
                    });
                }
            }
        }
    }

    fn handle_registration(&mut self, now: Instant, asked: Asked, entropy: &mut dyn Entropy) {
        let (handle, request) = (asked.handle, &*asked.request);
        let certificate = request.certificate.as_ref();
        let identity = MemberIdentity::new(&request.identity, certificate.map(|it| it.subject()));
        let applicant = Applicant {
            handle,
            identity,
            remote: request.remote,
        };
        match self.admit(now, &applicant, request, entropy) {
            Ok(Some((key, group_id))) => {
                let waiting = Waiting {
                    applicant,
                    group_id,
                    deadline: now + DECISION_TIME,
                };
                self.registrations.waiting.insert(key, waiting);
            }
            Ok(None) => {}
            Err(RefusalCause::Group | RefusalCause::NoKeys) if now < asked.patient_until => {
                self.registrations.early.push(asked);
            }
            Err(cause) => {
                let group = self.asked_for(&request.group);
                self.refuse(now, &applicant, group, cause, entropy);
            }
        }
    }

    /// Authorises and proposes a registration. Returns the command key and the group ID, or `None`
    /// if the registration was granted without a quorum.
    fn admit(
        &mut self,
        now: Instant,
        applicant: &Applicant,
        request: &RegistrationRequest,
        entropy: &mut dyn Entropy,
    ) -> Result<Option<(CommandKey, u32)>, RefusalCause> {
        let (handle, identity) = (applicant.handle, &applicant.identity);
        let (group_id, group) = self.group_asked_for(&request.group)?;
        registration::authorise(group, identity, request)?;
        self.hold_to_pace(now, group_id, identity)?;
        if self.role == Role::NoQuorum {
            self.register_without_quorum(now, handle, group_id, identity, request, entropy)?;
            return Ok(None);
        }
        let certificate = request.certificate.as_ref();
        let mut other_names = identity.others_of(certificate);
        if registration::could_speak_gdoi(group, identity, certificate) {
            other_names.push(MemberIdentity::able_to_speak_gdoi());
        }
        let used = request.used_traffic_keys.iter();
        let register = Register {
            group_id,
            identity: identity.clone(),
            other_names,
            sender_ids: request.sender_ids.map_or(0, |wanted| wanted.max(1)),
            local: request.local,
            remote: request.remote,
            acknowledges: request.acknowledges,
            acknowledgement_key: SecretBytes::from(&request.acknowledgement_key),
            fragmentation: request.fragmentation,
            used_traffic_keys: used.map(|spi| DataSpi::from(*spi)).collect(),
            tree_entropy: SecretBytes::random(JOIN_ENTROPY_OCTETS, entropy),
            key_server: self.own.name.clone(),
        };
        let key = self.propose(now, Action::Register(Box::new(register)), entropy);
        Ok(Some((key, group_id)))
    }

    /// Looks up the group that a member requested and returns it with its ID.
    pub(super) fn group_asked_for(
        &self,
        group: &Identification,
    ) -> Result<(u32, &Group), RefusalCause> {
        let group_id = group.group_id().ok_or(RefusalCause::GroupName)?;
        let group = self.state.group(group_id).ok_or(RefusalCause::Group)?;
        Ok((group_id, group))
    }

    /// Returns the name of the group that a member requested, or the identifier that the member
    /// sent if the group does not exist.
    pub(super) fn asked_for(&self, group: &Identification) -> String {
        let id = group.group_id();
        id.map_or_else(|| group.to_string(), |id| self.group_name(id))
    }

    /// Retries the registrations that arrived before their group or its keys existed.
    pub(super) fn judge_early(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        for asked in std::mem::take(&mut self.registrations.early) {
            self.handle_registration(now, asked, entropy);
        }
    }

    /// Sends the response to the member whose `Register` command was committed.
    pub(super) fn answer_registration(
        &mut self,
        now: Instant,
        key: &CommandKey,
        outcome: &Outcome,
        entropy: &mut dyn Entropy,
    ) {
        let Some(waiting) = self.registrations.waiting.remove(key) else {
            return self.answer_gdoi(key, outcome, entropy);
        };
        let (applicant, group_id) = (waiting.applicant, waiting.group_id);
        let (group, time) = (self.group_name(group_id), self.group_time(now));
        let granted = registration::admitted(outcome).and_then(|registration_id| {
            let group = self.state.group(group_id);
            let grant = group.and_then(|group| registration::grant(group, registration_id, time));
            grant.ok_or(RefusalCause::Internal)
        });
        let grant = match granted {
            Ok(grant) => grant,
            Err(cause) => return self.refuse(now, &applicant, group, cause, entropy),
        };
        let (registration_id, sender_ids) = (grant.registration_id, grant.keys.sender_ids.clone());
        let handle = applicant.handle;
        // The call fails on a stale handle, which means that the member abandoned the exchange. The
        // member's next registration replaces the committed record.
        if self.responder.accept(now, handle, grant, entropy).is_ok() {
            let session = self.registrations.sessions.entry(handle.ike_sa());
            session.or_default().push((group_id, registration_id));
            self.audit.push_back(AuditEvent::Registered {
                group,
                identity: applicant.identity.to_string(),
                registration_id,
                remote: applicant.remote,
                sender_ids,
                gdoi: false,
            });
        }
    }

    pub(super) fn expire_registrations(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let impatient = |asked: &mut Asked| asked.patient_until <= now;
        let early = self.registrations.early.extract_if(.., impatient);
        for asked in early.collect::<Vec<_>>() {
            self.handle_registration(now, asked, entropy);
        }
        let late = |waiting: &Waiting| waiting.deadline <= now;
        self.give_up(now, RefusalCause::TimedOut, late, entropy);
    }

    /// Rejects all uncommitted registrations because the quorum was lost.
    pub(super) fn refuse_waiting(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.give_up(now, RefusalCause::NoQuorum, |_| true, entropy);
    }

    fn give_up(
        &mut self,
        now: Instant,
        cause: RefusalCause,
        which: impl Fn(&Waiting) -> bool,
        entropy: &mut dyn Entropy,
    ) {
        let all = &mut self.registrations.waiting;
        let over: Vec<_> = all.extract_if(.., |_, waiting| which(waiting)).collect();
        for (key, waiting) in over {
            self.proposals.withdraw(&key);
            let group = self.group_name(waiting.group_id);
            self.refuse(now, &waiting.applicant, group, cause, entropy);
        }
    }

    fn refuse(
        &mut self,
        now: Instant,
        applicant: &Applicant,
        group: String,
        cause: RefusalCause,
        entropy: &mut dyn Entropy,
    ) {
        let refusal = registration::refusal(cause);
        // Ignore a stale handle, which means that the member no longer waits for a response.
        let _stale = self
            .responder
            .refuse(now, applicant.handle, refusal, entropy);
        self.audit.push_back(AuditEvent::Refused {
            group,
            identity: applicant.identity.to_string(),
            remote: applicant.remote,
            cause,
        });
    }

    fn handle_left(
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
            let member = members.by_identity(&MemberIdentity::new(identity, None))?;
            Some(member.registration_id)
        });
        if let Some(registration_id) = registration_id {
            self.propose_removal(now, group_id, vec![registration_id], entropy);
        }
    }
}
