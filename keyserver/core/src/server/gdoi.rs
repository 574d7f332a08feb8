//! Two-step registration of GDOI members (RFC 6407).
//!
//! First the member requests the policy, which changes no state. Once the member accepts the
//! policy, its registration is committed like a G-IKEv2 registration, and it receives the keys for
//! that policy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use gdoi::phase1::Credentials;
use gdoi::responder::{
    Config, Event, PreSharedKeys, RegistrationHandle, RegistrationRequest, Responder,
};
use gdoi::wire::{ExchangeType, Header, KeyDownload, NotifyType, SenderIds, is_gdoi_message};
use gikev2::Entropy;
use gikev2::exchange::datagram::strip_non_esp_marker;

use super::{KeyServer, Role};
use crate::audit::{AuditEvent, RejectionCause};
use crate::gdoi_policy;
use crate::identity::MemberIdentity;
use crate::outcome::Outcome;
use crate::registration;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, RegisterParams};
use crate::state::key_tree::REGISTRATION_ENTROPY_LEN;

/// The GDOI responder and its pending registrations.
pub(super) struct GdoiServer {
    pub(super) responder: Responder,
    /// Registrations whose member was sent the policy but has not accepted it yet.
    offered: BTreeMap<RegistrationHandle, PolicyOffer>,
    /// Registrations whose member accepted the policy, keyed by their pending `Register` command.
    accepted: BTreeMap<CommandKey, (RegistrationHandle, PolicyOffer)>,
}

/// A policy offer to a GDOI member, with the keys to send once the member accepts.
struct PolicyOffer {
    group_id: u32,
    /// The group's generation (version counter) when the policy was offered. If the generation
    /// changes, `keys` may be stale.
    generation: u64,
    keys: KeyDownload,
    identity: MemberIdentity,
    request: Box<RegistrationRequest>,
}

impl KeyServer {
    /// Enables GDOI with the given pre-shared keys. Applies only to groups whose policy allows
    /// GDOI. A later call replaces the keys.
    pub fn enable_gdoi(&mut self, keys: Box<dyn PreSharedKeys>) {
        if let Some(gdoi) = &mut self.gdoi {
            return gdoi.responder.set_pre_shared_keys(keys);
        }
        self.gdoi = Some(GdoiServer {
            responder: Responder::new(Config::new(keys)),
            offered: BTreeMap::new(),
            accepted: BTreeMap::new(),
        });
        self.update_admission_settings();
    }

    /// Enables GDOI certificate authentication with the given certificate and CAs, or disables it
    /// with `None`. Has no effect before [`Self::enable_gdoi`].
    pub fn set_gdoi_certificate(&mut self, certificate: Option<Credentials>) {
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.responder.set_certificate(certificate);
        }
    }

    /// Processes a GDOI datagram. Returns `false` if the datagram is not GDOI or no group enables
    /// GDOI.
    pub(super) fn handle_gdoi_datagram(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) -> bool {
        let message =
            strip_non_esp_marker(local, remote, datagram).filter(|it| is_gdoi_message(it));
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
        gdoi.responder.set_unix_time(self.clock.unix_ms_at(now) / 1_000);
        gdoi.responder.handle_datagram(now, local, remote, datagram, entropy);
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
                    if let Some(offer) = gdoi.offered.remove(&handle) {
                        self.propose_gdoi_registration(now, handle, offer, sender_ids, entropy);
                    }
                }
                Event::Closed { association, .. } => {
                    let is_closed =
                        |handle: &RegistrationHandle| handle.association() == association;
                    gdoi.offered.retain(|handle, _| !is_closed(handle));
                    let withdrawn =
                        gdoi.accepted.extract_if(.., |_, (handle, _)| is_closed(handle));
                    withdrawn.for_each(|(key, _)| self.proposals.withdraw(&key));
                }
                Event::Rejected { remote, identity, reason } => {
                    self.audit.push_back(AuditEvent::RejectedGdoi {
                        remote,
                        identity: identity.map(|identity| identity.to_string()),
                        reason,
                    })
                }
            }
        }
    }

    /// Authorises a GDOI member's request and sends it the group's policy.
    fn offer_policy(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        request: Box<RegistrationRequest>,
        entropy: &mut dyn Entropy,
    ) {
        let certificate = request.certificate.as_ref();
        let identity = MemberIdentity::new(&request.identity, certificate.map(|it| it.subject()));
        let decide = || {
            let (group_id, group) = self.find_requested_group(&request.group)?;
            registration::authorise_gdoi(group, &identity, certificate, request.remote.ip())?;
            self.check_registration_rate(now, group_id, &identity)?;
            if self.role == Role::NoQuorum {
                return Err(RejectionCause::NoQuorum);
            }
            let payloads = gdoi_policy::build_registration_payloads(
                group,
                self.clock.timestamp(now, &self.role),
            );
            let payloads = payloads.ok_or(RejectionCause::NoKeys)?;
            Ok((group_id, group.generation, payloads))
        };
        let (group_id, generation, payloads) = match decide() {
            Ok(payloads) => payloads,
            Err(cause) => {
                return self.reject_gdoi_registration(handle, &request, &identity, cause, entropy);
            }
        };
        let Some(gdoi) = &mut self.gdoi else { return };
        // Record the policy offer only if it was sent. Sending fails if the member has abandoned
        // the exchange.
        if gdoi.responder.send_policy(handle, payloads.policy, entropy).is_ok() {
            let offer =
                PolicyOffer { group_id, generation, keys: payloads.keys, identity, request };
            gdoi.offered.insert(handle, offer);
        }
    }

    /// Proposes the registration of a GDOI member that accepted the policy.
    fn propose_gdoi_registration(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        offer: PolicyOffer,
        sender_ids: u16,
        entropy: &mut dyn Entropy,
    ) {
        // Check the registration rate limit again. A member could start several GDOI registrations
        // and then complete them all at once.
        let mut pending = self.gdoi.iter().flat_map(|gdoi| gdoi.accepted.values());
        let is_duplicate =
            pending.any(|(_, it)| it.group_id == offer.group_id && it.identity == offer.identity);
        let rate_check = self.check_registration_rate(now, offer.group_id, &offer.identity);
        if is_duplicate || rate_check.is_err() {
            let cause = RejectionCause::RateLimited;
            return self.reject_gdoi_registration(
                handle,
                &offer.request,
                &offer.identity,
                cause,
                entropy,
            );
        }
        let group = self.state.group(offer.group_id);
        let gdoi = group.and_then(|group| group.policy.registration.gdoi);
        let needs_sender_ids = group.is_none_or(|group| group.policy.needs_sender_ids());
        let mut other_names =
            offer.identity.alternative_names_with_expiry(offer.request.certificate.as_ref());
        other_names.push(MemberIdentity::new_gdoi_member_marker());
        let register = RegisterParams {
            group_id: offer.group_id,
            identity: offer.identity.clone(),
            other_names,
            sender_ids: if needs_sender_ids { sender_ids.into() } else { 0 },
            local: offer.request.local,
            remote: offer.request.remote,
            acknowledges: gdoi.is_some_and(|gdoi| gdoi.acknowledgements),
            acknowledgement_key: SecretBytes::new(Vec::new()),
            // G-IKEv2 rekeys are fragmented only if every member supports IKEv2 fragmentation. A
            // GDOI member does not use those rekeys. Record `true`, so that this member does not
            // disable fragmentation for the G-IKEv2 members.
            fragmentation: true,
            used_traffic_keys: Vec::new(),
            tree_entropy: SecretBytes::random(REGISTRATION_ENTROPY_LEN, entropy),
            key_server: self.endpoint.name.clone(),
        };
        let key = self.propose_action(now, Action::Register(Box::new(register)), entropy);
        if let Some(gdoi) = &mut self.gdoi {
            gdoi.accepted.insert(key, (handle, offer));
        }
    }

    /// Sends the group keys to a GDOI member once its `Register` command is committed. `key`
    /// identifies the command. Does nothing if no member is waiting.
    pub(super) fn complete_gdoi_registration(
        &mut self,
        key: &CommandKey,
        outcome: &Outcome,
        entropy: &mut dyn Entropy,
    ) {
        let accepted = self.gdoi.as_mut().and_then(|gdoi| gdoi.accepted.remove(key));
        let Some((handle, mut offer)) = accepted else {
            return;
        };
        let group = self.state.group(offer.group_id);
        let granted =
            registration::registration_id_from_outcome(outcome).and_then(|registration_id| {
                // Reject the registration if the keys have changed since the policy was offered.
                // The member must then register again.
                let group = group.filter(|group| group.generation == offer.generation);
                let member = group.and_then(|group| group.members.get(registration_id));
                group.zip(member).ok_or(RejectionCause::TimedOut)
            });
        let request = &offer.request;
        let identity = &offer.identity;
        let (group, member) = match granted {
            Ok(granted) => granted,
            Err(cause) => {
                return self.reject_gdoi_registration(handle, request, identity, cause, entropy);
            }
        };
        offer.keys.sender_ids = group.policy.needs_sender_ids().then(|| SenderIds {
            bits: group.policy.sender_id_bits,
            values: member.sender_ids.clone(),
        });
        let last_sequence = group.rekey_sa.as_ref().map_or(0, |sa| sa.next_message_id);
        let registered = AuditEvent::Registered {
            group: group.policy.name.clone(),
            identity: identity.to_string(),
            registration_id: member.registration_id,
            remote: request.remote,
            sender_ids: member.sender_ids.clone(),
            gdoi: true,
        };
        if let Some(gdoi) = &mut self.gdoi
            && gdoi.responder.send_keys(handle, &offer.keys, last_sequence).is_ok()
        {
            self.audit.push_back(registered);
        }
    }

    fn reject_gdoi_registration(
        &mut self,
        handle: RegistrationHandle,
        request: &RegistrationRequest,
        identity: &MemberIdentity,
        cause: RejectionCause,
        entropy: &mut dyn Entropy,
    ) {
        // Notify the member only of permanent failures. After a temporary failure, the member gets
        // no response and tries the next key server.
        let notification = match cause {
            RejectionCause::GroupNotFound | RejectionCause::NonNumericGroupId => {
                Some(NotifyType::INVALID_ID_INFORMATION)
            }
            RejectionCause::Identity | RejectionCause::Address | RejectionCause::Evicted => {
                Some(NotifyType::AUTHENTICATION_FAILED)
            }
            RejectionCause::Protocol => Some(NotifyType::NO_PROPOSAL_CHOSEN),
            _ => None,
        };
        if let Some(gdoi) = &mut self.gdoi {
            let _stale = gdoi.responder.reject_registration(handle, notification, entropy);
        }
        self.audit.push_back(AuditEvent::RegistrationDenied {
            group: self.requested_group_name(&request.group),
            identity: identity.to_string(),
            remote: request.remote,
            cause,
        });
    }
}
