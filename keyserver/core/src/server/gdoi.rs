//! Members that speak GDOI (RFC 6407): their registrations in two steps, and their acknowledgements.
//!
//! First a member asks for the policy, which changes nothing. When it accepts, its registration is committed like any other, and
//! it gets the keys that belong to that policy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use gdoi::phase1::Credentials;
use gdoi::push::acknowledgement;
use gdoi::responder::{
    Config, Event, PreSharedKeys, RegistrationHandle, RegistrationRequest, Responder,
};
use gdoi::wire::{ExchangeType, Header, KeyDownload, NotifyType, SenderIds, is_message};
use gikev2::Entropy;
use gikev2::exchange::datagram::without_marker;
use gikev2::wire::Identification;

use super::{KeyServer, Role};
use crate::audit::{AuditEvent, RefusalCause};
use crate::gdoi_policy;
use crate::identity::MemberIdentity;
use crate::keying_material;
use crate::outcome::Outcome;
use crate::registration;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, Register};
use crate::state::group::Group;
use crate::state::key_tree::JOIN_ENTROPY_OCTETS;
use crate::state::membership::Member;

/// The end of members that speak GDOI.
pub(super) struct Gdoi {
    pub(super) responder: Responder,
    /// Members that look at the policy.
    offered: BTreeMap<RegistrationHandle, Offered>,
    /// Members that accepted it, by the command that admits them.
    accepted: BTreeMap<CommandKey, (RegistrationHandle, Offered)>,
}

/// What a member was offered.
struct Offered {
    group_id: u32,
    /// That of the group. With another one the keys may be others.
    generation: u64,
    keys: KeyDownload,
    identity: MemberIdentity,
    request: Box<RegistrationRequest>,
}

impl KeyServer {
    /// Serves members that speak GDOI and have one of these pre-shared keys, in groups whose policy admits them. Called again, it
    /// replaces the keys.
    pub fn serve_gdoi(&mut self, keys: Box<dyn PreSharedKeys>) {
        if let Some(gdoi) = &mut self.gdoi {
            return gdoi.responder.set_pre_shared_keys(keys);
        }
        self.gdoi = Some(Gdoi {
            responder: Responder::new(Config::new(keys)),
            offered: BTreeMap::new(),
            accepted: BTreeMap::new(),
        });
        self.follow_policies();
    }

    /// After [`Self::serve_gdoi`]: also serves those with a certificate of these authorities, or with `None` no longer.
    pub fn set_gdoi_certificate(&mut self, certificate: Option<Credentials>) {
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.responder.set_certificate(certificate);
        }
    }

    /// Takes in a datagram of GDOI. Answers `false` when it is something else, or no group admits members that speak it.
    pub(super) fn handle_gdoi_datagram(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) -> bool {
        let message = without_marker(local, remote, datagram).filter(|it| is_message(it));
        let message = message.filter(|_| {
            let mut groups = self.state.groups().values();
            groups.any(|group| group.policy.registration.gdoi.is_some())
        });
        let (Some(message), Some(gdoi)) = (message, &mut self.gdoi) else {
            return false;
        };
        let header = Header::parse(message);
        if header.is_ok_and(|it| it.exchange == ExchangeType::GROUPKEY_PUSH_ACK) {
            self.handle_push_acknowledgement(now, remote, message);
            return true;
        }
        gdoi.responder.set_unix_time(self.unix.read(now) / 1_000);
        gdoi.responder
            .handle_datagram(now, local, remote, datagram, entropy);
        self.handle_gdoi_events(now, entropy);
        true
    }

    pub(super) fn handle_gdoi_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.responder.handle_timeout(now, entropy);
            self.handle_gdoi_events(now, entropy);
        }
    }

    fn handle_gdoi_events(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        while let Some(gdoi) = &mut self.gdoi
            && let Some(event) = gdoi.responder.poll_event()
        {
            match event {
                Event::Registration { handle, request } => {
                    self.offer_policy(now, handle, request, entropy);
                }
                Event::Accepted { handle, sender_ids } => {
                    if let Some(offered) = gdoi.offered.remove(&handle) {
                        self.admit_gdoi(now, handle, offered, sender_ids, entropy);
                    }
                }
                Event::Closed { association, .. } => {
                    let gone = |handle: &RegistrationHandle| handle.association() == association;
                    gdoi.offered.retain(|handle, _| !gone(handle));
                    let withdrawn = gdoi.accepted.extract_if(.., |_, (handle, _)| gone(handle));
                    withdrawn.for_each(|(key, _)| self.proposals.withdraw(&key));
                }
                Event::Rejected {
                    remote,
                    identity,
                    reason,
                } => self.audit.push_back(AuditEvent::RejectedGdoi {
                    remote,
                    identity: identity.map(|identity| identity.to_string()),
                    reason,
                }),
            }
        }
    }

    /// A member asks for the policy of a group.
    fn offer_policy(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        request: Box<RegistrationRequest>,
        entropy: &mut dyn Entropy,
    ) {
        let certificate = request.certificate.as_ref();
        let identity = MemberIdentity::new(&request.identity, certificate.map(|it| it.subject()));
        let known = request
            .group
            .group_id()
            .and_then(|id| self.state.group(id).map(|group| (id, group)));
        let told =
            known
                .ok_or(registration::unknown(&request.group))
                .and_then(|(group_id, group)| {
                    registration::authorise_gdoi(
                        group,
                        &identity,
                        certificate,
                        request.remote.ip(),
                    )?;
                    self.hold_to_pace(now, group_id, &identity)?;
                    if self.role == Role::NoQuorum {
                        return Err(RefusalCause::NoQuorum);
                    }
                    let told = gdoi_policy::registration(group, self.group_time(now));
                    Ok((
                        group_id,
                        group.generation,
                        told.ok_or(RefusalCause::NoKeys)?,
                    ))
                });
        let (group_id, generation, told) = match told {
            Ok(told) => told,
            Err(cause) => {
                let refused = (&request.group, &identity, request.remote);
                return self.refuse_gdoi(handle, refused, cause, entropy);
            }
        };
        let Some(gdoi) = &mut self.gdoi else { return };
        // A stale handle means that the member has given up.
        if gdoi.responder.offer(handle, told.policy, entropy).is_ok() {
            let offered = Offered {
                group_id,
                generation,
                keys: told.keys,
                identity,
                request,
            };
            gdoi.offered.insert(handle, offered);
        }
    }

    /// A member accepted the policy: it is to be committed that it is one.
    fn admit_gdoi(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        offered: Offered,
        sender_ids: u16,
        entropy: &mut dyn Entropy,
    ) {
        // A member may collect offers and accept them together: what counts against it has to be looked at again.
        let mut under_way = self.gdoi.iter().flat_map(|gdoi| gdoi.accepted.values());
        let twice = under_way
            .any(|(_, it)| it.group_id == offered.group_id && it.identity == offered.identity);
        let paced = self.hold_to_pace(now, offered.group_id, &offered.identity);
        if twice || paced.is_err() {
            let request = &offered.request;
            let refused = (&request.group, &offered.identity, request.remote);
            return self.refuse_gdoi(handle, refused, RefusalCause::TooOften, entropy);
        }
        let group = self.state.group(offered.group_id);
        let gdoi = group.and_then(|group| group.policy.registration.gdoi);
        let counts = group.is_none_or(|group| group.policy.needs_sender_ids());
        let mut other_names = (offered.identity).others_of(offered.request.certificate.as_ref());
        other_names.push(MemberIdentity::gdoi());
        let register = Register {
            group_id: offered.group_id,
            identity: offered.identity.clone(),
            other_names,
            sender_ids: if counts { sender_ids.into() } else { 0 },
            local: offered.request.local,
            remote: offered.request.remote,
            acknowledges: gdoi.is_some_and(|gdoi| gdoi.acknowledgements),
            acknowledgement_key: SecretBytes::new(Vec::new()),
            // It gets no message that could be cut.
            fragmentation: true,
            used_traffic_keys: Vec::new(),
            tree_entropy: SecretBytes::random(JOIN_ENTROPY_OCTETS, entropy),
            key_server: self.own.name.clone(),
        };
        let key = self.propose(now, Action::Register(Box::new(register)), entropy);
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.accepted.insert(key, (handle, offered));
        }
    }

    /// A registration was committed that may be one of ours: now the member gets its keys.
    pub(super) fn answer_gdoi(
        &mut self,
        key: &CommandKey,
        outcome: &Outcome,
        entropy: &mut dyn Entropy,
    ) {
        let accepted = (self.gdoi.as_mut()).and_then(|gdoi| gdoi.accepted.remove(key));
        let Some((handle, mut offered)) = accepted else {
            return;
        };
        let group = self.state.group(offered.group_id);
        let granted = match outcome {
            Outcome::Registered {
                registration_id, ..
            } => group
                // Between the two steps came other keys: the member begins again.
                .filter(|group| group.generation == offered.generation)
                .and_then(|group| Some((group, group.members.get(*registration_id)?)))
                .ok_or(RefusalCause::TimedOut),
            Outcome::Refused(refused) => Err(registration::cause_of(*refused)),
            _ => Err(RefusalCause::Internal),
        };
        let remote = offered.request.remote;
        let (group, member) = match granted {
            Ok(granted) => granted,
            Err(cause) => {
                let refused = (&offered.request.group, &offered.identity, remote);
                return self.refuse_gdoi(handle, refused, cause, entropy);
            }
        };
        offered.keys.sender_ids = group.policy.needs_sender_ids().then(|| SenderIds {
            bits: group.policy.sender_id_bits,
            values: member.sender_ids.clone(),
        });
        let last = group.rekey_sa.as_ref().map_or(0, |sa| sa.next_message_id);
        let registered = AuditEvent::Registered {
            group: group.policy.name.clone(),
            identity: offered.identity.to_string(),
            registration_id: member.registration_id,
            remote,
            sender_ids: member.sender_ids.clone(),
            gdoi: true,
        };
        if let Some(gdoi) = &mut self.gdoi
            && gdoi.responder.deliver(handle, &offered.keys, last).is_ok()
        {
            self.audit.push_back(registered);
        }
    }

    fn refuse_gdoi(
        &mut self,
        handle: RegistrationHandle,
        (group, identity, remote): (&Identification, &MemberIdentity, SocketAddr),
        cause: RefusalCause,
        entropy: &mut dyn Entropy,
    ) {
        // Elsewhere, or later, there may be another answer: members go on to the next key server when they hear nothing.
        let notification = match cause {
            RefusalCause::Group | RefusalCause::GroupName => {
                Some(NotifyType::INVALID_ID_INFORMATION)
            }
            RefusalCause::Identity | RefusalCause::Address | RefusalCause::Evicted => {
                Some(NotifyType::AUTHENTICATION_FAILED)
            }
            RefusalCause::Protocol => Some(NotifyType::NO_PROPOSAL_CHOSEN),
            _ => None,
        };
        if let Some(gdoi) = &mut self.gdoi {
            let _stale = gdoi.responder.refuse(handle, notification, entropy);
        }
        self.audit.push_back(AuditEvent::Refused {
            group: self.asked_for(group),
            identity: identity.to_string(),
            remote,
            cause,
        });
    }

    /// Takes in an acknowledgement (RFC 8263). Whoever has the KEK can make one in the name of any member.
    fn handle_push_acknowledgement(&mut self, now: Instant, remote: SocketAddr, message: &[u8]) {
        let Ok(acknowledgement) = acknowledgement::parse(message) else {
            return;
        };
        let identity = MemberIdentity::new(&acknowledgement.identity, None);
        let found = self.state.groups().iter().find_map(|(group_id, group)| {
            let sent = group.sent.undelivered().find(|sent| {
                gdoi_policy::kek_spi(sent.message.spi) == acknowledgement.spi
                    && sent.message.message_id.checked_add(1) == Some(acknowledgement.sequence)
            })?;
            // The rekey may have replaced its own KEK.
            let mut keks = keying_material::keks(&group.rekey_sa.as_ref()?.keying_material);
            let authentic = keks.any(|octets| {
                let kek = gikev2::Secret::from_slice(octets);
                gdoi::push::Kek::new(acknowledgement.spi, &kek)
                    .is_some_and(|kek| acknowledgement.verify(&kek))
            });
            let member = authentic.then(|| acknowledging(group, &identity, remote))??;
            sent.addresses(member)
                .then_some((*group_id, sent.number, member.registration_id))
        });
        if let Some((group_id, number, registration_id)) = found {
            self.note_acknowledgement(now, group_id, number, registration_id);
        }
    }
}

/// The member that an acknowledgement from `remote` is of. It names its own address, which is not its identity when it has a
/// certificate or is behind a NAT.
fn acknowledging<'a>(
    group: &'a Group,
    named: &MemberIdentity,
    remote: SocketAddr,
) -> Option<&'a Member> {
    let named = group.members.by_identity(named);
    let named = named.filter(|member| member.speaks_gdoi());
    let is_there = |member: &&Member| member.speaks_gdoi() && member.remote == remote;
    named
        .filter(is_there)
        .or_else(|| group.members.iter().filter(is_there).last())
        .or(named)
}
