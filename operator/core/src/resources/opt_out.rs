//! The effect on other namespaces when one namespace stops encrypting (`spec.optOut`).

use std::collections::BTreeSet;

use crds::v1alpha1::{Direction, GetVpnGroup, GroupMember, MigrationStep, OptOutMode};

use crate::objects::conditions::ConditionUpdate;
use crate::objects::list_utils::join_truncated;

/// Condition type: traffic is sent unencrypted because of another namespace.
pub const CONDITION_PLAINTEXT_SENT: &str = "PlaintextSent";
/// Condition type: traffic is dropped because another namespace does not encrypt it.
pub const CONDITION_PLAINTEXT_DROPPED: &str = "PlaintextDropped";
/// Reason used in both conditions.
pub const REASON_NAMESPACE_NOT_ENCRYPTING: &str = "NamespaceNotEncrypting";

/// Maximum length of `status.encryptedNamespaces`.
const MAX_ENCRYPTED_NAMESPACES: usize = 5000;

fn denies_opt_out(group: &GetVpnGroup, namespace: &str) -> bool {
    let settings = group.spec.opt_out.as_ref();
    group.spec.direction == Direction::Bidirectional
        && settings.is_some_and(|it| {
            it.mode == OptOutMode::Deny && it.except.iter().all(|it| it != namespace)
        })
}

fn encrypted_namespaces(group: &GetVpnGroup) -> impl Iterator<Item = &String> {
    group.status.iter().flat_map(|it| &it.encrypted_namespaces)
}

/// Returns the namespaces with which the others exchange no plaintext, whatever their owners do.
pub fn locked_namespaces(group: &GetVpnGroup) -> BTreeSet<String> {
    let locked = encrypted_namespaces(group).filter(|it| denies_opt_out(group, it));
    locked.cloned().collect()
}

pub fn is_locked(group: &GetVpnGroup, namespace: &str) -> bool {
    denies_opt_out(group, namespace) && encrypted_namespaces(group).any(|it| it == namespace)
}

/// Returns the next `status.encryptedNamespaces`. Nothing that a tenant can do removes a locked
/// namespace.
///
/// `members` are the group's GroupMembers. `is_allowed` says whether a namespace exists and may
/// join.
pub fn next_encrypted_namespaces(
    group: &GetVpnGroup,
    members: &[&GroupMember],
    is_allowed: impl Fn(&str) -> bool,
) -> Vec<String> {
    if group.spec.direction == Direction::ReceiveOnly {
        return Vec::new();
    }
    let has_completed = |member: &&&GroupMember| {
        let pods = member.status.as_ref().and_then(|it| it.pods.as_ref());
        match member.migration() {
            Some(it) => it.step >= MigrationStep::Bidirectional && it.held_back.is_empty(),
            None => group.spec.migration.is_none() && pods.is_some_and(|it| it.injected > 0),
        }
    };
    let present: BTreeSet<_> = members.iter().flat_map(|it| &it.metadata.namespace).collect();
    let kept = encrypted_namespaces(group)
        .filter(|it| is_allowed(it) && (present.contains(it) || denies_opt_out(group, it)));
    let completed = members.iter().filter(has_completed);
    let completed = completed.flat_map(|it| &it.metadata.namespace);
    // Whoever owns the group's own namespace can edit the group.
    let all = kept.chain(completed).filter(|it| group.metadata.namespace.as_ref() != Some(it));
    let all = all.collect::<BTreeSet<_>>().into_iter();
    all.take(MAX_ENCRYPTED_NAMESPACES).cloned().collect()
}

/// The namespaces whose traffic with other namespaces is not encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnencryptedNamespaces {
    /// The others send them plaintext.
    pub sent: BTreeSet<String>,
    /// The others drop the traffic.
    pub dropped: BTreeSet<String>,
}

impl UnencryptedNamespaces {
    pub fn build_conditions(&self) -> impl Iterator<Item = ConditionUpdate> {
        let kinds = [
            (
                CONDITION_PLAINTEXT_SENT,
                &self.sent,
                "traffic with these namespaces is sent unencrypted, because they have not finished migrating, have stepped back, or have pods that opted out",
            ),
            (
                CONDITION_PLAINTEXT_DROPPED,
                &self.dropped,
                "traffic with these namespaces is dropped where they do not encrypt it, because of a step back, an opt-out or a bypass",
            ),
        ];
        kinds.into_iter().filter_map(|(kind, namespaces, text)| {
            let names = join_truncated(namespaces.iter().map(|it| format!("`{it}`")))?;
            Some(ConditionUpdate::new(
                kind,
                true,
                REASON_NAMESPACE_NOT_ENCRYPTING,
                format!("{text}: {names}"),
            ))
        })
    }
}
