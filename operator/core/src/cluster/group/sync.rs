//! The order of the requests that give the primary key server a group's policy.
//!
//! Key servers that lose their state also lose their evictions. They first get a policy that admits
//! no member, and the real one only after the evictions. The leader may stop after any request.

use std::sync::Arc;

use crds::admin::status::GroupStatus;
use crds::policy::{GroupPolicy, Rule};
use crds::v1alpha1::{EvictedStatus, GetVpnGroup, GroupMember};
use kube::ResourceExt;

use super::evictions::may_have_lost_evictions;
use super::memory::GroupMemory;
use crate::cluster::groups::{RegisteredMembers, describe_outdated_pods, list_pods};
use crate::cluster::index::View;
use crate::feed::MembershipTopic;
use crate::key_server::observed_state::ObservedKeyServers;
use crate::key_server::status::truncate_rekey_annotation;
use crate::objects::labels;
use crate::objects::list_utils::join_truncated;
use crate::resources::deletion::is_in_effect;
use crate::resources::group_sharing::GroupKey;
use crate::resources::{host, policy};

/// The result of synchronizing a group with its primary key server.
#[derive(Default)]
pub struct SyncOutcome {
    /// Whether the desired policy is active on the key servers; `None` if unknown, for example
    /// without a primary.
    pub policy_active: Option<bool>,
    /// The error message if the policy was rejected.
    pub policy_rejection: Option<String>,
    /// The registered members, keyed by lowercase host name.
    pub rows: Option<Arc<RegisteredMembers>>,
    /// The value of the `getvpn.dev/rekey-requested-at` annotation, with which users request a
    /// rekey. Set once that rekey has been triggered, so that the group's status can record it.
    pub handled_rekey_request: Option<String>,
    /// Condition reason and message if the signing key could not be imported from its Secret.
    pub signing_key_error: Option<(&'static str, String)>,
    /// The evicted members, which are banned from registering again. `None` if the key servers
    /// could not list them.
    pub evicted: Option<EvictedStatus>,
}

/// A request to the primary key server. If one fails, the caller drops the [`PolicySync`].
#[derive(Debug)]
pub enum Request {
    /// The response goes to [`PolicySync::handle_policy`].
    ReadPolicy,
    /// The response goes to [`PolicySync::handle_put`].
    PutPolicy(Box<GroupPolicy>),
    RestoreEvictions(Vec<String>),
    /// Evicts the [`host::retired_names`], and then removes their records.
    RetireHost(Arc<GroupMember>),
}

pub struct PolicySync<'a> {
    group: &'a GetVpnGroup,
    desired: Option<&'a GroupPolicy>,
    /// The GroupMembers whose hosts are still to be evicted.
    retiring: Vec<Arc<GroupMember>>,
    observed: &'a mut ObservedKeyServers,
    memory: &'a mut GroupMemory,
    stage: Stage,
    /// The key servers' policy, once it has been read.
    current: Option<GroupPolicy>,
    /// The hash of the policy that is being put.
    revision: String,
    /// Why the desired policy is not active.
    rejections: Vec<String>,
}

#[derive(Clone, Copy)]
enum Stage {
    Close,
    Restore,
    Retire,
    Read,
    Put,
    Done,
}

impl<'a> PolicySync<'a> {
    /// `hosts` are the group's GroupMembers with `spec.host`. `observed` gets the group's new status.
    pub fn new(
        group: &'a GetVpnGroup,
        desired: Option<&'a GroupPolicy>,
        mut hosts: Vec<Arc<GroupMember>>,
        observed: &'a mut ObservedKeyServers,
        memory: &'a mut GroupMemory,
    ) -> Self {
        hosts.retain(|member| !host::retired_names(member).is_empty());
        Self {
            group,
            desired,
            retiring: hosts,
            observed,
            memory,
            stage: Stage::Close,
            current: None,
            revision: String::new(),
            rejections: Vec::new(),
        }
    }

    pub fn next_request(
        &mut self,
        view: &View<'_>,
        topic: Option<&MembershipTopic>,
    ) -> Option<Request> {
        // A group that could not be closed must not open.
        while self.rejections.is_empty() {
            let (request, next) = match self.stage {
                Stage::Close => (self.close(view, topic), Stage::Restore),
                Stage::Restore => (self.restore_evictions(), Stage::Retire),
                Stage::Retire => match self.retire_host() {
                    Some(request) => (Some(request), Stage::Retire),
                    None => (None, Stage::Read),
                },
                Stage::Read if self.is_known_to_be_active() => (None, Stage::Done),
                Stage::Read => (self.status().map(|_| Request::ReadPolicy), Stage::Put),
                Stage::Put => (self.put(self.desired?.clone(), view, topic), Stage::Done),
                Stage::Done => break,
            };
            self.stage = next;
            if request.is_some() {
                return request;
            }
        }
        None
    }

    pub fn handle_policy(&mut self, current: GroupPolicy) {
        if self.desired == Some(&current) {
            let hash = policy::compute_revision_hash(&current);
            self.memory.active_policy = self.status().map(|status| (status.policy_revision, hash));
            self.stage = Stage::Done;
        }
        self.current = Some(current);
    }

    /// `response` is the group's new status, or why the policy is invalid.
    pub fn handle_put(&mut self, response: Result<GroupStatus, String>) {
        match response {
            Ok(status) => {
                self.memory.active_policy = Some((status.policy_revision, self.revision.clone()));
                self.observed.replace_group(status);
            }
            Err(message) => self.rejections.push(message),
        }
    }

    /// Call this after the last request.
    pub fn finish(self, outcome: &mut SyncOutcome) {
        outcome.policy_active = self.desired.map(|_| self.rejections.is_empty());
        if !self.rejections.is_empty() {
            outcome.policy_rejection = Some(self.rejections.join("; "));
        }
    }

    fn status(&self) -> Option<&GroupStatus> {
        self.observed.find_group(&self.group.name_any())
    }

    fn recorded_evictions(&self) -> Option<&'a EvictedStatus> {
        let recorded = self.group.status.as_ref()?.evicted.as_ref();
        recorded.filter(|recorded| !recorded.identities.is_empty())
    }

    fn close(&mut self, view: &View<'_>, topic: Option<&MembershipTopic>) -> Option<Request> {
        let has_evictions = self.recorded_evictions().is_some() || !self.retiring.is_empty();
        if self.status().is_some() || !has_evictions {
            return None;
        }
        self.put(self.desired?.closed(), view, topic)
    }

    fn restore_evictions(&self) -> Option<Request> {
        let recorded = self.recorded_evictions()?;
        may_have_lost_evictions(recorded, self.observed.formation()?, self.status()?)
            .then(|| Request::RestoreEvictions(recorded.identities.clone()))
    }

    fn retire_host(&mut self) -> Option<Request> {
        self.status()?;
        let member = self.retiring.pop()?;
        self.memory.expire_member_list();
        Some(Request::RetireHost(member))
    }

    /// Returns whether there is no policy to put, or this process knows that it is active.
    fn is_known_to_be_active(&self) -> bool {
        let Some(desired) = self.desired else {
            return true;
        };
        self.status().is_some_and(|status| {
            let expected = (status.policy_revision, policy::compute_revision_hash(desired));
            self.memory.active_policy == Some(expected)
        })
    }

    /// A change that must wait does not hold back others, such as a narrower authorization.
    fn put(
        &mut self,
        mut desired: GroupPolicy,
        view: &View<'_>,
        topic: Option<&MembershipTopic>,
    ) -> Option<Request> {
        if let Err(reason) = self.check_roster(&desired, view) {
            self.rejections.push(reason);
            desired.security_associations.clone_from(&self.current.as_ref()?.security_associations);
        } else if let Err(reason) = self.check_pair_keys(&desired, view, topic) {
            self.rejections.push(reason);
            desired = policy::with_previous_keying(&desired, self.current.as_ref()?);
        }
        if self.current.as_ref() == Some(&desired) {
            return None;
        }
        self.revision = policy::compute_revision_hash(&desired);
        Some(Request::PutPolicy(Box::new(desired)))
    }

    /// Fails if the group's first rule between members must wait.
    fn check_roster(&self, desired: &GroupPolicy, view: &View<'_>) -> Result<(), String> {
        let needs_roster = |policy: &GroupPolicy| policy.rules().any(Rule::is_between_members);
        if !needs_roster(desired) || self.current.as_ref().is_some_and(needs_roster) {
            return Ok(());
        }
        describe_outdated_pods(view, GroupKey::from_group(self.group)).map_or(Ok(()), Err)
    }

    /// Fails if the group's switch to pair keys must wait.
    fn check_pair_keys(
        &self,
        desired: &GroupPolicy,
        view: &View<'_>,
        topic: Option<&MembershipTopic>,
    ) -> Result<(), String> {
        let has_pairs = |policy: &GroupPolicy| policy.pair_associations().next().is_some();
        if !has_pairs(desired) || self.current.as_ref().is_some_and(has_pairs) {
            return Ok(());
        }
        let is_new_group = self.current.is_none();
        // An older key server could not read the Raft log any more. One that does not respond is
        // assumed to be like the others only if the group is new.
        let ordinals = 0..self.observed.set.as_ref().map_or(0, |set| set.replicas);
        let outdated = ordinals.filter(|ordinal| match self.observed.servers.get(ordinal) {
            Some(server) => !server.supports_pair_keys,
            None => !is_new_group,
        });
        if let Some(names) = join_truncated(outdated.map(|ordinal| format!("key server {ordinal}")))
        {
            return Err(format!(
                "`keying: Pairs` waits until all key servers are upgraded and respond: {names}"
            ));
        }
        // Key servers refuse older members that register later, so a new group need not wait.
        if is_new_group {
            return Ok(());
        }
        let outdated = if let Some(topic) = topic {
            topic.members_without_pair_keys()
        } else {
            let pods = list_pods(view, GroupKey::from_group(self.group));
            join_truncated(pods.iter().map(|pod| format!("`{}`", pod.name)))
        };
        match outdated {
            Some(names) => Err(format!(
                "`keying: Pairs` waits for members that are too old or not connected to the operator: {names}; restart or remove them"
            )),
            None => Ok(()),
        }
    }
}

/// Returns the value of the `getvpn.dev/rekey-requested-at` annotation, or `None` if it is absent
/// or already handled.
pub fn pending_rekey_request(group: &GetVpnGroup) -> Option<String> {
    let request =
        truncate_rekey_annotation(group.annotations().get(labels::REKEY_REQUESTED_AT_ANNOTATION)?);
    let status = group.status.as_ref();
    let handled = status.and_then(|status| status.last_handled_rekey_request.as_ref());
    (handled != Some(&request)).then_some(request)
}

/// Returns whether a group stored on the key servers belongs to the GetVpnGroup `object`.
/// `group_id` is the stored group's ID. `host` names the GetVpnGroup that owns the key servers.
///
/// Comparing names is not enough, because retained volumes may still hold a deleted group with the
/// same name. Group IDs are immutable, so a different ID means a different group.
pub fn matches_stored_group(object: &GetVpnGroup, host: &str, group_id: u32) -> bool {
    let from = object.spec.key_servers_from.as_ref();
    is_in_effect(&object.metadata)
        && u32::try_from(object.spec.group_id) == Ok(group_id)
        && (object.name_any() == host || from.is_some_and(|from| from.group_ref.name == host))
}
