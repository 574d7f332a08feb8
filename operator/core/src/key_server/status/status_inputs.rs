//! The inputs from which a group's status is computed.

use std::collections::{BTreeMap, BTreeSet};

use crds::admin::status::GroupStatus;
use crds::enrolment::MemberReport;
use crds::v1alpha1::{Admission, EvictedStatus, GetVpnGroup, GetVpnGroupStatus, MemberSelector};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::key_server::observed_state::ObservedKeyServers;
use crate::key_server::rollout::RolloutStep;
use crate::resources::policy::PolicySummary;
use crate::resources::rejection::Rejection;
use crate::workload::Workload;

/// The inputs for computing a GetVpnGroup's status.
#[derive(Clone, Debug)]
pub struct GroupStatusInputs<'a> {
    pub group: &'a GetVpnGroup,
    /// The group's currently stored status.
    pub previous: Option<&'a GetVpnGroupStatus>,
    pub now: Time,
    /// Whether a user has paused reconciliation of the group.
    pub paused: bool,
    /// The rejections that invalidate the whole group. Empty if the group is valid.
    pub group_rejections: &'a [Rejection],
    /// The rejected SecurityAssociations of an otherwise valid group.
    pub rejections: &'a [Rejection],
    /// Warnings about rules, such as rules that never match, as `(object name, message)`.
    pub warnings: &'a [(String, String)],
    /// A summary of the policy built from the accepted objects.
    pub policy: Option<PolicySummary>,
    /// Whether `policy` is active on the key servers. `None` if they could not be queried.
    pub policy_active: Option<bool>,
    /// The error message from the key servers, if they rejected the group policy.
    pub policy_rejection: Option<String>,
    /// The key servers that serve this group. `None` if there are no such servers, for example
    /// because `keyServersFrom` references a missing group.
    pub host: Option<KeyServerSetInfo<'a>>,
    pub members: MemberCounts,
    /// A permanent failure, which retrying cannot fix.
    pub failure: Option<PermanentFailure>,
    /// A transient error from this reconciliation, which will be retried.
    pub transient_error: Option<String>,
    /// The reason and message to report if a user-provided signing key could not be applied.
    pub signing_key_error: Option<(&'static str, String)>,
    /// The pod selectors of the group's GroupMembers.
    pub pod_selectors: BTreeMap<String, Vec<MemberSelector>>,
    /// The members that are banned from registering (evicted), as reported by the key servers.
    /// `None` if the list is unavailable.
    pub evicted: Option<EvictedStatus>,
    /// The rekey request that was just handled, if any. The value comes from the
    /// `getvpn.dev/rekey-requested-at` annotation.
    pub handled_rekey_request: Option<String>,
}

/// The key servers that serve a group.
#[derive(Clone, Debug)]
pub struct KeyServerSetInfo<'a> {
    /// Name of the group that owns the key servers.
    pub group: &'a str,
    /// Desired number of key servers.
    pub replicas: usize,
    pub observed: &'a ObservedKeyServers,
    /// The current step of the key servers' rolling update. `None` if the key servers belong to
    /// another group.
    pub step: Option<&'a RolloutStep>,
    /// Names of the PersistentVolumeClaims whose volumes are still being expanded.
    pub expanding_claims: Vec<String>,
    /// Whether the operator was able to send status requests to the key servers. If false, their
    /// health is unknown.
    pub queried: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberCounts {
    /// Expected number of members: the group's injected pods plus any registered members outside
    /// the cluster.
    pub expected: usize,
    /// Number of member pods that are registered.
    pub registered: usize,
    /// Number of member pods that are still unregistered after their startup grace period.
    pub missing: usize,
    /// Number of pods with an outdated sidecar image.
    pub outdated: usize,
    /// Number of unregistered pods that are dropping traffic in fail-closed mode.
    pub fail_closed_active: usize,
    /// Number of registered members per key server name.
    pub by_key_server: BTreeMap<String, usize>,
    /// Names of the registered pods that no GroupMember selects any more.
    pub orphaned_pods: Vec<String>,
    /// The getvpn version reported by each member pod, keyed by pod name.
    pub versions: BTreeMap<String, String>,
    /// The namespaces that participate in the group.
    pub namespaces: BTreeSet<String>,
    pub admissions: Vec<Admission>,
}

impl MemberCounts {
    /// Adds a member pod to the group's member counts.
    ///
    /// `report` is the pod's own status report and may be stale. The caller therefore passes the
    /// pod's registration state separately, in `registered`.
    pub fn add_pod(
        &mut self,
        name: String,
        pod: &Workload,
        registered: bool,
        report: Option<MemberReport>,
        sidecar_image: &str,
        now: &Time,
    ) {
        let image = pod.member.sidecar_image.as_deref();
        self.expected += 1;
        self.registered += usize::from(registered);
        self.missing += usize::from(!registered && !pod.is_in_startup_grace_period(now));
        self.outdated += usize::from(image.is_some_and(|image| image != sidecar_image));
        if let Some(report) = report {
            self.fail_closed_active += usize::from(!registered && report.fail_closed_active);
            self.versions.insert(name, report.version);
        }
    }
}

/// A reconciliation failure that retrying cannot fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermanentFailure {
    /// The reason for the `Stalled` condition. One of `InvalidReference`, `InvalidValue`,
    /// `NameTaken`, `PolicyRejected`, `QuotaExceeded` or `StorageRejected`.
    pub reason: &'static str,
    /// A description of the problem and its remedy.
    pub message: String,
}

impl GroupStatusInputs<'_> {
    /// Returns the group's status as reported by the primary key server.
    pub fn group_status_from_primary(&self) -> Option<&GroupStatus> {
        let (_, primary) = self.host.as_ref()?.observed.primary()?;
        let name = self.group.metadata.name.as_deref()?;
        primary.groups.iter().find(|group| group.name == name)
    }
}
