//! The decisions of one reconciliation of a GetVpnGroup. The controller acts between them.

pub mod evictions;
mod memory;
mod problems;
mod status;
pub mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, MigrationStatus};
use kube::ResourceExt;

use super::groups::{RegisteredMembers, authorized_namespaces, count_members};
use crate::cluster::index::{ValidatedNamespace, View};
use crate::cluster::links::{self, LinkCertificates};
use crate::feed::MembershipTopic;
use crate::key_server::inputs::find_groups_sharing_key_servers;
use crate::key_server::observed_state::ObservedKeyServers;
use crate::key_server::rollout::RolloutStep;
use crate::key_server::status::{
    GroupStatusInputs, KeyServerSetInfo, MemberCounts, PermanentFailure,
};
use crate::link::key_servers::Access;
use crate::migration::networks;
use crate::objects::labels;
use crate::resources::group::Rejection;
use crate::resources::namespace::GroupValidation;
use crate::resources::pod_selection::build_status_pod_selectors;
use crate::resources::policy;
use crate::{link, migration};
use status::{build_status, current_migration_status};
use sync::SyncOutcome;

pub use memory::GroupMemory;
pub use problems::CaValidity;

/// Interval for polling the key servers of an idle group. Key servers do not push their state.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Polling interval while a rollout or migration is in progress.
pub const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval with links, so that an eviction soon reaches the other sites.
const LINKED_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// One reconciliation. A step that fails records its error here, and the status reports it.
pub struct GroupPlanner<'a> {
    /// The group with its whole status.
    pub group: &'a GetVpnGroup,
    settings: &'a ValidatedNamespace,
    validation: &'a GroupValidation<'a>,
    pub is_paused: bool,
    pub link_certificates: LinkCertificates,
    pub ca_validity: Option<CaValidity>,
    rejections: Vec<Rejection>,
    /// The first failure that requires manual intervention.
    failure: Option<PermanentFailure>,
    /// The first error that a retry may resolve.
    transient_error: Option<String>,
}

/// Whose key servers a group uses.
pub enum KeyServers<'a> {
    /// They are outside the cluster, or the group is invalid.
    None,
    /// The status of the `guests` may be stale.
    Own {
        guests: Vec<&'a GetVpnGroup>,
    },
    OfGroup(String),
}

/// What the controller has seen of a group's key servers, and how far their rollout is.
#[derive(Default)]
pub struct KeyServerSet {
    pub observed: ObservedKeyServers,
    /// Whether they were asked for their status, which needs the group's CAs.
    pub is_queried: bool,
    /// `None` if the key servers belong to another group.
    pub step: Option<RolloutStep>,
    /// Names of the PVCs whose volumes are still being expanded.
    pub expanding_claims: Vec<String>,
    /// Warnings about unsafe key server settings, as `(object name, message)`.
    pub admission_warnings: Vec<(String, String)>,
}

/// The desired state of a group on its key servers.
pub struct DesiredGroup {
    /// `None` while the group's resources are invalid.
    pub policy: Option<GroupPolicy>,
    /// The namespaces from which members may register, or `None` if there is no restriction.
    pub namespaces: Option<BTreeSet<String>>,
    /// Present if the group is that of a link.
    pub link: Option<Access>,
    /// The step that `policy` is at.
    migration: Option<MigrationStatus>,
}

pub struct GroupPlan {
    pub status: GetVpnGroupStatus,
    pub requeue: Requeue,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Requeue {
    After(Duration),
    Transient(String),
    /// A retry cannot help, but the metrics count the failure.
    Stalled(String),
}

impl<'a> GroupPlanner<'a> {
    /// Returns `None` if `settings`, those of the group's namespace, do not have the group yet.
    pub fn new(group: &'a GetVpnGroup, settings: &'a ValidatedNamespace) -> Option<Self> {
        let name = group.name_any();
        let validation = settings.borrow_dependent().validation.find_group_validation(&name)?;
        let mut rejections = Vec::new();
        if let Err(invalid) = &validation.outcome
            && group.spec.external_key_servers.is_none()
        {
            rejections.extend_from_slice(invalid);
        }
        if group.spec.key_servers_from.is_some()
            && let Some(host) = validation.host
        {
            let (_, rejected) = find_groups_sharing_key_servers(host, &settings.resources().groups);
            rejections.extend(rejected.into_iter().filter(|rejection| rejection.name == name));
        }
        Some(Self {
            group,
            settings,
            validation,
            is_paused: labels::annotation(&group.metadata, labels::RECONCILE_ANNOTATION)
                == Some(labels::RECONCILE_PAUSED),
            link_certificates: LinkCertificates::default(),
            ca_validity: None,
            rejections,
            failure: None,
            transient_error: None,
        })
    }

    pub fn key_servers(&self) -> KeyServers<'a> {
        match self.validation.host {
            None => KeyServers::None,
            Some(host) if self.group.spec.key_servers_from.is_some() => {
                KeyServers::OfGroup(host.name_any())
            }
            Some(host) => {
                let groups = &self.settings.resources().groups;
                KeyServers::Own { guests: find_groups_sharing_key_servers(host, groups).0 }
            }
        }
    }

    pub fn record_rejection(&mut self, rejection: Rejection) {
        self.rejections.push(rejection);
    }

    pub fn record_failure(&mut self, reason: &'static str, message: String) {
        self.failure.get_or_insert(PermanentFailure { reason, message });
    }

    pub fn record_transient_error(&mut self, message: String) {
        self.transient_error.get_or_insert(message);
    }

    /// Call this after all rejections have been recorded.
    pub fn plan_policy(&mut self, view: &View<'_>, memory: &mut GroupMemory) -> DesiredGroup {
        let namespaces = authorized_namespaces(view, self.group);
        let link = links::find_access(view, self.group);
        let mut policy = self.find_valid_policy().cloned();
        // The group of a link has no policy until the link's members are known.
        if link.is_none() && link::is_link_group(self.group) {
            policy = None;
        }
        let migration = current_migration_status(self.group, policy.as_ref(), &view.now.time());
        if let Some(policy) = &mut policy {
            if let Some(namespaces) = &namespaces {
                policy::restrict_to_namespaces(self.group, &mut policy.authorization, namespaces);
            }
            if let Some(access) = &link {
                access.restrict(&mut policy.authorization);
            }
            if let Some(migration) = &migration {
                networks::apply_step_to_policy(policy, migration.step);
                // The next step depends on which members have acknowledged the latest rekey.
                if migration.from.is_some() {
                    memory.expire_member_list();
                }
            }
        }
        DesiredGroup { policy, namespaces, link, migration }
    }

    fn find_valid_policy(&mut self) -> Option<&'a GroupPolicy> {
        if !self.rejections.is_empty() {
            return None;
        }
        match self.settings.borrow_dependent().policies.get(&*self.group.name_any())? {
            Ok(policy) => Some(policy),
            Err(error) => {
                self.record_failure("PolicyRejected", error.to_string());
                None
            }
        }
    }

    pub fn plan_status(
        self,
        view: &View<'_>,
        topic: Option<&MembershipTopic>,
        desired: &DesiredGroup,
        set: &KeyServerSet,
        synced: SyncOutcome,
        memory: &mut GroupMemory,
    ) -> GroupPlan {
        let group = self.group;
        let name = group.name_any();
        let rows = synced.rows.as_deref();
        let validated = self.validation.outcome.as_ref().ok();
        let own_warnings = set.admission_warnings.iter().filter(|(object, _)| *object == name);
        let rule_warnings = validated.into_iter().flat_map(|validated| &validated.warnings);
        let warnings: Vec<_> = own_warnings.chain(rule_warnings).cloned().collect();
        let members = self.settings.resources().members.iter().map(AsRef::as_ref);
        let inputs = GroupStatusInputs {
            group,
            previous: group.status.as_ref(),
            now: view.now.time(),
            paused: self.is_paused,
            group_rejections: &self.rejections,
            rejections: validated.map_or(&[], |validated| &validated.rejections),
            warnings: &warnings,
            policy: desired.policy.as_ref().map(policy::summarize),
            policy_active: synced.policy_active,
            policy_rejection: synced.policy_rejection.clone(),
            host: self.describe_key_servers(set),
            members: self.count_members(view, rows, memory),
            failure: self.failure.clone(),
            transient_error: self.transient_error.clone(),
            signing_key_error: synced.signing_key_error,
            evicted: synced.evicted,
            pod_selectors: build_status_pod_selectors(members, &name),
            handled_rekey_request: synced.handled_rekey_request,
        };
        let links = if self.is_paused {
            link::list(group).to_vec()
        } else {
            links::advance(view, topic, group, &self.link_certificates)
        };
        let mut status = build_status(
            view,
            topic,
            &inputs,
            desired.policy.as_ref(),
            desired.migration.as_ref(),
            rows,
            links,
        );
        status.health = Some(problems::complete_health(view, group, self.ca_validity, &mut status));
        let stalled = self.failure.map(|failure| failure.message).or(synced.policy_rejection);
        let requeue = match (self.transient_error, stalled) {
            (Some(message), _) => Requeue::Transient(message),
            (None, Some(message)) => Requeue::Stalled(message),
            (None, None) => Requeue::After(poll_interval(view, group, &status, set)),
        };
        GroupPlan { status, requeue }
    }

    fn describe_key_servers<'b>(&'b self, set: &'b KeyServerSet) -> Option<KeyServerSetInfo<'b>> {
        let host = self.validation.host?;
        Some(KeyServerSetInfo {
            group: host.metadata.name.as_deref()?,
            replicas: usize::try_from(host.spec.key_servers.as_ref()?.replicas).unwrap_or_default(),
            observed: &set.observed,
            step: set.step.as_ref(),
            expanding_claims: set.expanding_claims.clone(),
            queried: set.is_queried,
        })
    }

    /// `rows` is `None` if the key servers did not respond.
    fn count_members(
        &self,
        view: &View<'_>,
        rows: Option<&RegisteredMembers>,
        memory: &mut GroupMemory,
    ) -> MemberCounts {
        let (counts, mut identities) = count_members(view, self.group, rows);
        if let Some(rows) = rows {
            memory.members_by_key_server = BTreeMap::new();
            for row in rows.values() {
                *memory.members_by_key_server.entry(row.key_server.clone()).or_default() += 1;
            }
            memory.pod_identities.retain(|identity| rows.contains_key(identity));
        }
        memory.pod_identities.append(&mut identities);
        MemberCounts { by_key_server: memory.members_by_key_server.clone(), ..counts }
    }
}

fn poll_interval(
    view: &View<'_>,
    group: &GetVpnGroup,
    status: &GetVpnGroupStatus,
    set: &KeyServerSet,
) -> Duration {
    let is_rolling_out = !matches!(set.step, Some(RolloutStep::Done) | None);
    let before = networks::migration_status(group);
    let is_migrating =
        migration::requeue_delay(before, status.migration.as_ref(), &view.now.time()).is_some();
    let changing = [link::REASON_MIGRATING, link::REASON_REMOVING];
    let is_linking = status.links.iter().any(|link| changing.contains(&&*link.reason));
    if is_rolling_out || is_migrating || is_linking {
        FAST_POLL_INTERVAL
    } else if link::list(group).is_empty() {
        POLL_INTERVAL
    } else {
        LINKED_POLL_INTERVAL
    }
}
