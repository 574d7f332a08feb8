//! Validates GetVpnGroups, SecurityAssociations and GroupMembers together: references, shared key
//! servers and group IDs.

use std::borrow::Borrow;
use std::collections::HashMap;

use crds::v1alpha1::{
    AuthorizationMode, GetVpnGroup, GroupMember, KeyProtocol, NatTraversal, Ordinal,
    SecurityAssociation,
};

use crate::objects::labels::{self, Labels};
use crate::resources::group::{
    self, Rejection, RejectionReason, ValidatedGroup, creation_order_key, in_same_namespace,
    name_or_empty, references_group,
};
use crate::resources::group_sharing::{self, GroupKey};
use crate::resources::rejection::Rejectable;

/// Path of the field through which an object references its group.
const GROUP_REF_FIELD_PATH: &str = "spec.groupRef.name";

/// The validation result for one group and the objects that reference it.
#[derive(Clone, Debug)]
pub struct GroupValidation<'a> {
    pub group: &'a GetVpnGroup,
    /// The group that owns the key servers: `group` itself, or the group that `keyServersFrom`
    /// references. `None` with `externalKeyServers`.
    pub host: Option<&'a GetVpnGroup>,
    /// The validated group, or the validation errors.
    ///
    /// A group with `externalKeyServers` gets its policy from those servers, so the operator has no
    /// policy to put here. This field is then `Err` even if the group is valid. The error list has
    /// a rejection for each of the group's SecurityAssociations, and may be empty.
    pub outcome: Result<ValidatedGroup<'a>, Vec<Rejection>>,
    /// The accepted GroupMembers.
    pub members: Vec<&'a GroupMember>,
}

/// The validation result for a set of objects.
#[derive(Clone, Debug)]
pub struct ValidationReport<'a> {
    /// Every group, in the order given.
    pub groups: Vec<GroupValidation<'a>>,
    /// Validation errors for SecurityAssociations and GroupMembers whose group is missing or
    /// incompatible.
    pub ungrouped_rejections: Vec<Rejection>,
}

impl<'a> ValidationReport<'a> {
    /// Returns the rejections of all objects.
    pub fn rejections(&self) -> impl Iterator<Item = &Rejection> {
        let group_rejections =
            self.groups.iter().flat_map(|validation| match &validation.outcome {
                Ok(validated) => validated.rejections.iter(),
                Err(rejections) => rejections.iter(),
            });
        group_rejections.chain(&self.ungrouped_rejections)
    }

    /// Returns the rejection of the object with `kind` and `name`, if any.
    pub fn rejection(&self, kind: &str, name: &str) -> Option<&Rejection> {
        let mut rejections = self.rejections();
        rejections.find(|rejection| rejection.kind == kind && rejection.name == name)
    }

    /// Looks up a group's validation result by group name.
    pub fn find_group_validation(&self, name: &str) -> Option<&GroupValidation<'a>> {
        let mut groups = self.groups.iter();
        groups.find(|validation| validation.group.metadata.name.as_deref() == Some(name))
    }

    /// Looks up a group by name. Returns `None` if the group is missing or invalid.
    pub fn group(&self, name: &str) -> Option<&ValidatedGroup<'a>> {
        self.find_group_validation(name)?.outcome.as_ref().ok()
    }
}

/// Validates a set of groups, SecurityAssociations and GroupMembers.
///
/// If two objects conflict, the older one wins. Objects loaded from files have no creation
/// timestamp, so the one listed first wins.
pub fn validate_resources<'a>(
    groups: &'a [impl Borrow<GetVpnGroup>],
    associations: &'a [impl Borrow<SecurityAssociation>],
    members: &'a [impl Borrow<GroupMember>],
) -> ValidationReport<'a> {
    validate_with_shared_groups(groups, associations, members, &[] as &[GetVpnGroup])
}

/// Runs [`validate_resources`] with support for cross-namespace references. `shared` lists the
/// groups from other namespaces that the GroupMembers may reference.
pub fn validate_with_shared_groups<'a>(
    groups: &'a [impl Borrow<GetVpnGroup>],
    associations: &'a [impl Borrow<SecurityAssociation>],
    members: &'a [impl Borrow<GroupMember>],
    shared: &[impl Borrow<GetVpnGroup>],
) -> ValidationReport<'a> {
    let groups: Vec<&GetVpnGroup> = groups.iter().map(Borrow::borrow).collect();
    let associations: Vec<&SecurityAssociation> = associations.iter().map(Borrow::borrow).collect();
    let validate_one = |group: &&'a GetVpnGroup| validate_group(group, &groups, &associations);
    let mut validation: Vec<GroupValidation<'a>> = groups.iter().map(validate_one).collect();
    reject_duplicate_group_ids(&mut validation);
    let mut ungrouped_rejections = Vec::new();
    for object in associations {
        let group_ref = &object.spec.group_ref.name;
        let is_referenced =
            |group: &&GetVpnGroup| references_group(&object.metadata, group_ref, group);
        if !groups.iter().any(is_referenced) {
            ungrouped_rejections.push(reject_for_missing_group(
                object,
                GROUP_REF_FIELD_PATH,
                group_ref,
            ));
        }
    }
    let key_servers = key_server_pod_labels(&groups);
    for member in members.iter().map(Borrow::borrow) {
        let group_ref = GroupKey::from_member(member);
        let validation =
            validation.iter_mut().find(|it| GroupKey::from_group(it.group) == group_ref);
        let given = validation.as_ref().map(|it| it.group);
        let group = if group_sharing::is_cross_namespace(member) {
            let member_namespace = group_sharing::namespace_or_default(&member.metadata);
            let mut shared = shared.iter().map(Borrow::borrow);
            let group = given
                .filter(|group| {
                    group_sharing::allows_namespace_ignoring_labels(group, member_namespace)
                })
                .or_else(|| shared.find(|group| GroupKey::from_group(group) == group_ref));
            group_sharing::check_cross_namespace_ref(member, group)
        } else {
            given.ok_or_else(|| {
                reject_for_missing_group(member, GROUP_REF_FIELD_PATH, group_ref.name)
            })
        };
        let host = validation.as_ref().and_then(|it| it.host);
        let checked = group.and_then(|group| {
            check_key_server_order(member, host.unwrap_or(group))?;
            check_nat_traversal(member, group)?;
            crate::resources::host::check_spec(member, group)?;
            check_selector_excludes_key_servers(member, &key_servers)
        });
        match (checked, validation) {
            (Ok(()), Some(validation)) => validation.members.push(member),
            (Ok(()), None) => {}
            (Err(rejection), _) => ungrouped_rejections.push(rejection),
        }
    }
    ValidationReport { groups: validation, ungrouped_rejections }
}

/// Validates one group and its SecurityAssociations, but not its GroupMembers.
fn validate_group<'a>(
    group: &'a GetVpnGroup,
    groups: &[&'a GetVpnGroup],
    associations: &[&'a SecurityAssociation],
) -> GroupValidation<'a> {
    let associations = associations.iter().copied();
    let (host, outcome) = match find_key_server_owner(groups, group) {
        // Reject all SecurityAssociations of a group with external key servers. Those servers
        // define the traffic rules.
        _ if group.spec.external_key_servers.is_some() => {
            let message = "the group has `externalKeyServers`, which define its rules; configure the rules on those key servers and delete this object";
            let rejections = associations
                .filter(|it| references_group(&it.metadata, &it.spec.group_ref.name, group))
                .map(|it| {
                    it.reject(GROUP_REF_FIELD_PATH, RejectionReason::InvalidReference, message)
                });
            (None, Err(rejections.collect()))
        }
        Ok(host) => {
            let shared = require_authorization_on_shared_key_servers(groups, group);
            let outcome =
                shared.and_then(|()| group::validate_with_associations(group, associations));
            (Some(host), outcome)
        }
        Err(rejection) => (None, Err(vec![rejection])),
    };
    GroupValidation { group, host, outcome, members: Vec::new() }
}

fn check_nat_traversal(member: &GroupMember, group: &GetVpnGroup) -> Result<(), Rejection> {
    let external = group.spec.external_key_servers.as_ref();
    let uses_gdoi = external.is_some_and(|it| it.protocol == KeyProtocol::Gdoi);
    if !uses_gdoi || member.spec.nat_traversal != NatTraversal::Required {
        return Ok(());
    }
    let message = "cannot be required with GDOI; use 'Auto' or 'Disabled'";
    Err(member.reject("spec.natTraversal", RejectionReason::InvalidValue, message))
}

fn reject_for_missing_group(object: &impl Rejectable, field: &str, group: &str) -> Rejection {
    let message = format!("there is no GetVpnGroup `{group}` in this namespace");
    object.reject(field, RejectionReason::GroupNotFound, message)
}

/// Returns the group that owns the key servers: the target of `keyServersFrom` if set, otherwise
/// `group` itself.
fn find_key_server_owner<'a>(
    groups: &[&'a GetVpnGroup],
    group: &'a GetVpnGroup,
) -> Result<&'a GetVpnGroup, Rejection> {
    let Some(from) = &group.spec.key_servers_from else {
        return Ok(group);
    };
    let field = "spec.keyServersFrom.groupRef.name";
    let host_name = &from.group_ref.name;
    let mut all = groups.iter().copied();
    let host = all.find(|other| references_group(&group.metadata, host_name, other));
    let host = host.ok_or_else(|| reject_for_missing_group(group, field, host_name))?;
    if host.spec.key_servers.is_none() {
        let message = format!(
            "`{host_name}` has no key servers of its own; reference a group that has `keyServers`"
        );
        return Err(group.reject(field, RejectionReason::InvalidReference, message));
    }
    Ok(host)
}

/// Rejects a group that shares its key servers but has authorization disabled. Shared key servers
/// need authorization rules for each group.
fn require_authorization_on_shared_key_servers(
    groups: &[&GetVpnGroup],
    group: &GetVpnGroup,
) -> Result<(), Vec<Rejection>> {
    let guest = groups.iter().find(|other| {
        let from = other.spec.key_servers_from.as_ref();
        from.is_some_and(|from| references_group(&other.metadata, &from.group_ref.name, group))
    });
    match guest {
        Some(guest) if group.spec.authorization.mode == AuthorizationMode::Disabled => {
            let message = format!(
                "may not be 'Disabled' while `{}` uses the same key servers; specify which members may join this group",
                name_or_empty(&guest.metadata)
            );
            let field = "spec.authorization.mode";
            let reason = RejectionReason::AuthorizationRequired;
            Err(vec![group.reject(field, reason, message)])
        }
        _ => Ok(()),
    }
}

/// Rejects a group if an older group on the same key servers has the same group ID.
fn reject_duplicate_group_ids(validation: &mut [GroupValidation<'_>]) {
    let mut by_age: Vec<&mut GroupValidation<'_>> = validation.iter_mut().collect();
    by_age.sort_by_cached_key(|validation| creation_order_key(&validation.group.metadata));
    let mut owners: HashMap<(*const GetVpnGroup, i32), &GetVpnGroup> = HashMap::new();
    for validation in by_age {
        let Some(host) = validation.host else {
            continue;
        };
        let group = validation.group;
        let group_id = validation.group.spec.group_id;
        let owner = *owners.entry((host, group_id)).or_insert(group);
        if !std::ptr::eq(owner, group) {
            let owner = name_or_empty(&owner.metadata);
            let message =
                format!("group ID {group_id} is already used by `{owner}` on the same key servers");
            let rejection = group.reject("spec.groupID", RejectionReason::GroupIdConflict, message);
            validation.outcome = Err(vec![rejection]);
        }
    }
}

/// Checks that `keyServerOrder` lists only existing key servers.
fn check_key_server_order(member: &GroupMember, host: &GetVpnGroup) -> Result<(), Rejection> {
    let replicas = match &host.spec.external_key_servers {
        Some(external) => i32::try_from(external.addresses.len()).ok(),
        None => host.spec.key_servers.as_ref().map(|it| it.replicas),
    };
    let Some(count) = replicas else { return Ok(()) };
    let mut order = member.spec.key_server_order.iter();
    let Some(Ordinal(out_of_range)) = order.find(|ordinal| ordinal.0 >= count) else {
        return Ok(());
    };
    let message =
        format!("refers to key server {out_of_range}, but the group has {count}, numbered from 0");
    Err(member.reject("spec.keyServerOrder", RejectionReason::InvalidValue, message))
}

/// Returns `(group, key server pod labels)` for each group that owns key servers.
fn key_server_pod_labels<'a>(groups: &[&'a GetVpnGroup]) -> Vec<(&'a GetVpnGroup, Labels)> {
    let labels = |group: &&'a GetVpnGroup| {
        let mut labels = group.spec.key_servers.as_ref()?.pod_metadata.labels.clone();
        let group_name = name_or_empty(&group.metadata);
        labels.extend(labels::for_group(&group_name));
        labels.extend(labels::for_key_server_pods(&group_name));
        Some((*group, labels))
    };
    groups.iter().filter_map(labels).collect()
}

/// Rejects a GroupMember whose selector matches key server pods, because key servers cannot be
/// members. An empty selector is accepted, because it never selects key servers.
fn check_selector_excludes_key_servers(
    member: &GroupMember,
    key_servers: &[(&GetVpnGroup, Labels)],
) -> Result<(), Rejection> {
    let Some(selector) = &member.spec.pod_selector else {
        return Ok(());
    };
    let match_labels = &selector.match_labels;
    let mut key_servers = key_servers.iter();
    let matched = key_servers
        .find(|(_, pod_labels)| !match_labels.is_empty() && selector.matches(pod_labels));
    match matched {
        Some((group, _)) if in_same_namespace(&member.metadata, &group.metadata) => {
            let message = format!(
                "selects the key servers of `{}`; a key server cannot be a member: use labels that only members have",
                name_or_empty(&group.metadata)
            );
            Err(member.reject(
                "spec.podSelector.matchLabels",
                RejectionReason::InvalidValue,
                message,
            ))
        }
        _ => Ok(()),
    }
}
