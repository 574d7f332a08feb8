//! Handles admin API requests and responds once their commands are committed.

mod departures;

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use crds_base::admin::error::{ErrorBody, ErrorCode};
use crds_base::admin::request::RekeyAccepted;
use crds_base::policy::{GroupPolicy, ValidatedPolicy};
use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::identity::MemberIdentity;
use crate::outcome::{CommandError, Outcome};
use crate::rekey::plan::KeyChange;
use crate::rekey::signing;
use crate::secret::SecretBytes;
use crate::state::command::{Action, CommandKey, SetSigningKey};
use crate::state::group::Group;
use crate::state::signing_key::algorithm_name;

/// An ID that matches an admin request with its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AdminRequestId(u64);

/// A change requested by an administrator. In all variants, `group` is the group name.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminRequest {
    /// Sets a group's policy and creates the group if it does not exist.
    PutGroup(Box<ValidatedPolicy>),
    DeleteGroup {
        group: String,
    },
    /// Activates the next traffic keys now.
    Rekey {
        group: String,
        /// Whether all old keys are deleted.
        replace: bool,
        /// Whether to replace the key encryption key (KEK) before the traffic keys.
        key_encryption_key: bool,
    },
    Evict {
        group: String,
        /// The identity or registration ID of the member to evict.
        member: String,
    },
    /// Removes `member` and `others` from the group with a single rekey. All of them must be
    /// registered.
    ///
    /// `member` is also evicted, meaning that it is banned from registering again. The `others` may
    /// rejoin.
    EvictTogether {
        group: String,
        member: String,
        others: Vec<String>,
    },
    /// Lifts the ban on an evicted identity, so that it can register again.
    Admit {
        group: String,
        member: String,
    },
    /// Removes members that terminated without deregistering. Does not trigger a rekey.
    Departed {
        group: String,
        /// Registration IDs of the members to remove. IDs that are no longer registered are
        /// skipped.
        registration_ids: Vec<u64>,
    },
    /// Sets the signing key.
    ImportSigningKey {
        group: String,
        label: String,
        /// The private key as PKCS#8 DER.
        private_key: SecretBytes,
        /// Whether to replace a different key that has the same label.
        overwrite: bool,
    },
}

/// The response to a successful admin request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminResponse {
    Done,
    /// The rekey is committed, and its delivery continues in the background.
    Rekeyed(RekeyAccepted),
}

/// The reason why an admin request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// Only the primary accepts admin requests.
    #[error("this key server is not the primary")]
    NotPrimary,
    /// No change can be committed, because there is no Raft quorum.
    #[error("no quorum of key servers can be reached; nothing was changed")]
    NoQuorum,
    /// This key server lost leadership while the change was pending, so the change may or may not
    /// be committed.
    #[error(
        "this key server lost leadership before the change was confirmed; the change may still be \
         applied, so check the group's status before retrying"
    )]
    OutcomeUnknown,
    #[error("there is no group {0:?}")]
    GroupNotFound(String),
    #[error(
        "there is no member {member:?} in group {group:?}; the member list shows identities and \
         registration IDs. To evict an unregistered member, prefix its identity with the identity \
         type, as in FQDN:web-0.shop.member.getvpn"
    )]
    MemberNotFound { group: String, member: String },
    /// No evicted identity matches the given name.
    #[error(
        "{member:?} has not been evicted from group {group:?}; check the list of evicted members"
    )]
    NotEvicted { group: String, member: String },
    #[error("group {0:?} has no keys yet; retry after the group's signing key has been generated")]
    NoKeys(String),
    /// The key is not valid for the group's signature algorithm.
    #[error("the signing key is not a PKCS#8 key for the algorithm {0}")]
    SigningKey(&'static str),
    #[error("{0}")]
    Rejected(CommandError),
    /// The rekey for the requested change could not be built.
    #[error("failed to build the rekey: {0}")]
    Plan(String),
}

impl AdminError {
    /// Converts the error to an admin API response body.
    ///
    /// If another key server is the primary (Raft leader), pass that server's admin address as
    /// `primary`.
    pub fn to_body(&self, primary: Option<String>) -> ErrorBody {
        let code = match self {
            Self::NotPrimary => ErrorCode::NotPrimary,
            Self::NoQuorum => ErrorCode::NoQuorum,
            Self::OutcomeUnknown => ErrorCode::Unknown,
            Self::GroupNotFound(_) | Self::Rejected(CommandError::GroupNotFound) => {
                ErrorCode::GroupNotFound
            }
            Self::MemberNotFound { .. } | Self::NotEvicted { .. } => ErrorCode::MemberNotFound,
            Self::NoKeys(_) | Self::Rejected(CommandError::NoKeys) => ErrorCode::Superseded,
            Self::SigningKey(_) => ErrorCode::InvalidSigningKey,
            Self::Rejected(CommandError::SigningKeyConflict) => ErrorCode::SigningKeyConflict,
            Self::Rejected(CommandError::GroupIdTaken | CommandError::GroupIdImmutable) => {
                ErrorCode::InvalidPolicy
            }
            Self::Rejected(_) | Self::Plan(_) => ErrorCode::Internal,
        };
        ErrorBody {
            code,
            message: self.to_string(),
            primary: primary.filter(|_| code == ErrorCode::NotPrimary),
        }
    }
}

/// Admin requests that are waiting for a Raft commit, and responses that are ready to be polled.
#[derive(Debug, Default)]
pub(super) struct AdminRequests {
    last_ticket: u64,
    pending: BTreeMap<AdminRequestId, Option<CommandKey>>,
    responses: VecDeque<(AdminRequestId, Result<AdminResponse, AdminError>)>,
}

impl AdminRequests {
    fn add_pending_request(&mut self, key: Option<CommandKey>) -> AdminRequestId {
        self.last_ticket += 1;
        let ticket = AdminRequestId(self.last_ticket);
        self.pending.insert(ticket, key);
        ticket
    }

    /// Queues the response to an admin request that needs no Raft commit. Returns the ID under
    /// which the response is polled.
    fn respond_immediately(&mut self, response: AdminResponse) -> AdminRequestId {
        let ticket = self.add_pending_request(None);
        self.queue_response(ticket, Ok(response));
        ticket
    }

    pub(super) fn queue_response(
        &mut self,
        ticket: AdminRequestId,
        response: Result<AdminResponse, AdminError>,
    ) {
        if self.pending.remove(&ticket).is_some() {
            self.responses.push_back((ticket, response));
        }
    }

    /// Completes the admin request whose Raft command has just been applied. `key` identifies the
    /// command. Not used for rekey commands.
    pub(super) fn handle_command_applied(&mut self, key: &CommandKey, outcome: &Outcome) {
        let Some((&ticket, _)) =
            self.pending.iter().find(|(_, pending_key)| **pending_key == Some(*key))
        else {
            return;
        };
        let response = match outcome {
            Outcome::Refused(error) => Err(AdminError::Rejected(*error)),
            // The group had no keys when the command was built, but got its first keys before Raft
            // committed the command. The command is now outdated. Return an error, so that the
            // administrator retries.
            Outcome::Superseded => Err(AdminError::Plan(
                "the group was modified concurrently; retry the request".to_owned(),
            )),
            Outcome::Done
            | Outcome::Registered { .. }
            | Outcome::Rekeyed { .. }
            | Outcome::SenderIdsSetAside { .. } => Ok(AdminResponse::Done),
        };
        self.queue_response(ticket, response);
    }

    pub(super) fn fail_pending_requests(&mut self, error: &AdminError) {
        let tickets = std::mem::take(&mut self.pending).into_keys();
        let failed = tickets.map(|ticket| (ticket, Err(error.clone())));
        self.responses.extend(failed);
    }
}

impl KeyServer {
    /// Starts an admin request and returns its ID. [`Self::poll_admin_response`] later returns the
    /// response with the same ID.
    ///
    /// Fails with [`AdminError`] if the request can be rejected immediately.
    pub fn handle_admin_request(
        &mut self,
        now: Instant,
        request: AdminRequest,
        entropy: &mut dyn Entropy,
    ) -> Result<AdminRequestId, AdminError> {
        match self.role {
            Role::Primary => {}
            Role::Secondary { .. } => return Err(AdminError::NotPrimary),
            Role::NoQuorum => return Err(AdminError::NoQuorum),
        }
        let ticket = match request {
            AdminRequest::PutGroup(policy) => self.put_group(now, policy.into_inner(), entropy),
            AdminRequest::DeleteGroup { group } => {
                let (group_id, _) = self.find_group(&group)?;
                self.propose_admin_action(now, Action::DeleteGroup { group_id }, entropy)
            }
            AdminRequest::Rekey { group, replace, key_encryption_key } => {
                let (group_id, state) = self.find_group(&group)?;
                if state.rekey_sa.is_none() {
                    return Err(AdminError::NoKeys(group));
                }
                if key_encryption_key {
                    self.queue_key_change(group_id, KeyChange::RotateKek, None);
                }
                self.queue_admin_key_change(group_id, KeyChange::Trigger { replace })
            }
            AdminRequest::Evict { group, member } => {
                let (group_id, state) = self.find_group(&group)?;
                let registered = state.members.find_by_name(&member);
                let identity = registered
                    .map(|found| found.identity.clone())
                    .or_else(|| MemberIdentity::from_lossless_string(&member))
                    .ok_or(AdminError::MemberNotFound { group, member })?;
                if state.members.evicted_identities().contains(&identity) {
                    return Ok(self
                        .admin_requests
                        .respond_immediately(self.build_already_evicted_response(group_id)));
                }
                let others = Vec::new();
                self.queue_admin_key_change(group_id, KeyChange::Evict { identity, others })
            }
            AdminRequest::EvictTogether { group, member, others } => {
                let (group_id, state) = self.find_group(&group)?;
                let find = |member: String| match state.members.find_by_name(&member) {
                    Some(found) => Ok(found.identity.clone()),
                    None => Err(AdminError::MemberNotFound { group: group.clone(), member }),
                };
                let identity = find(member)?;
                let others = others.into_iter().map(find).collect::<Result<_, _>>()?;
                self.queue_admin_key_change(group_id, KeyChange::Evict { identity, others })
            }
            AdminRequest::Admit { group, member } => {
                let (group_id, state) = self.find_group(&group)?;
                let mut evicted = state.members.evicted_identities().iter();
                let identity = evicted
                    .find(|identity| identity.matches_name(&member))
                    .cloned()
                    .ok_or(AdminError::NotEvicted { group, member })?;
                self.propose_admin_action(now, Action::Admit { group_id, identity }, entropy)
            }
            AdminRequest::Departed { group, registration_ids } => {
                let (group_id, _) = self.find_group(&group)?;
                self.remove_departed_members(now, group_id, &registration_ids, entropy)
            }
            AdminRequest::ImportSigningKey { group, label, private_key, overwrite } => {
                let (_, state) = self.find_group(&group)?;
                let action =
                    build_set_signing_key_action(&state.policy, label, private_key, overwrite)?;
                self.propose_admin_action(now, action, entropy)
            }
        };
        self.run_pending_work(now, entropy);
        Ok(ticket)
    }

    /// Submits a newly generated signing key (PKCS#8 DER) to Raft. Call this in response to
    /// [`AuditEvent::SigningKeyNeeded`](crate::audit::AuditEvent::SigningKeyNeeded).
    ///
    /// Fails with [`AdminError::SigningKey`] if the key does not match the group's algorithm. Fails
    /// with [`AdminError::NotPrimary`] if this key server has lost leadership. The new primary then
    /// requests another key.
    pub fn handle_generated_signing_key(
        &mut self,
        now: Instant,
        group_id: u32,
        label: String,
        private_key: SecretBytes,
        entropy: &mut dyn Entropy,
    ) -> Result<(), AdminError> {
        if self.role != Role::Primary {
            return Err(AdminError::NotPrimary);
        }
        let group = self
            .state
            .group(group_id)
            .ok_or_else(|| AdminError::GroupNotFound(group_id.to_string()))?;
        let action = build_set_signing_key_action(&group.policy, label, private_key, false)?;
        self.propose_action(now, action, entropy);
        Ok(())
    }

    /// Returns the next response to an admin request.
    pub fn poll_admin_response(
        &mut self,
    ) -> Option<(AdminRequestId, Result<AdminResponse, AdminError>)> {
        self.admin_requests.responses.pop_front()
    }

    fn put_group(
        &mut self,
        now: Instant,
        policy: GroupPolicy,
        entropy: &mut dyn Entropy,
    ) -> AdminRequestId {
        let known = self.state.group(policy.group_id);
        match known.filter(|group| group.policy.name == policy.name && group.rekey_sa.is_some()) {
            Some(_) => {
                self.queue_admin_key_change(policy.group_id, KeyChange::Policy(Box::new(policy)))
            }
            None => self.propose_admin_action(now, Action::PutGroup(Box::new(policy)), entropy),
        }
    }

    fn queue_admin_key_change(&mut self, group_id: u32, change: KeyChange) -> AdminRequestId {
        let ticket = self.admin_requests.add_pending_request(None);
        self.queue_key_change(group_id, change, Some(ticket));
        ticket
    }

    fn propose_admin_action(
        &mut self,
        now: Instant,
        action: Action,
        entropy: &mut dyn Entropy,
    ) -> AdminRequestId {
        let key = self.propose_action(now, action, entropy);
        self.admin_requests.add_pending_request(Some(key))
    }

    fn find_group(&self, name: &str) -> Result<(u32, &Group), AdminError> {
        self.state.group_by_name(name).ok_or_else(|| AdminError::GroupNotFound(name.to_owned()))
    }
}

fn build_set_signing_key_action(
    policy: &GroupPolicy,
    label: String,
    private_key: SecretBytes,
    overwrite: bool,
) -> Result<Action, AdminError> {
    let algorithm = policy.rekey.signature;
    let public_key = signing::derive_public_key(&private_key, algorithm)
        .map_err(|_| AdminError::SigningKey(algorithm_name(algorithm)))?;
    Ok(Action::SetSigningKey(SetSigningKey {
        group_id: policy.group_id,
        label,
        algorithm,
        private_key,
        public_key,
        overwrite,
    }))
}
