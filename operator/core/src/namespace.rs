//! Validates GetVpnGroups, SecurityAssociations and GroupMembers together: references, shared key
//! servers and group IDs.

use std::borrow::Borrow;
use std::collections::HashMap;

use crds::v1alpha1::{
    AuthorizationMode, GetVpnGroup, GroupMember, KeyProtocol, NatTraversal, Ordinal,
    SecurityAssociation,
};

use crate::group::{
    self, Reason, Rejection, ValidatedGroup, age, name, names_group, same_namespace,
};
use crate::labels::{self, Labels};
use crate::rejection::Refuse;
use crate::sharing::{self, GroupKey};

/// Path of the field through which an object references its group.
const GROUP_REF: &str = "spec.groupRef.name";

/// The validation result for one group and the objects that reference it.
#[derive(Clone, Debug)]
pub struct JudgedGroup<'a> {
    pub group: &'a GetVpnGroup,
    /// The group that owns the key servers: `group` itself, or the group that `keyServersFrom`
    /// references. `None` with `externalKeyServers`.
    pub host: Option<&'a GetVpnGroup>,
    /// The accepted objects, or the rejections that invalidate the group.
    ///
    /// Always `Err` for a group with `externalKeyServers`, which the operator does not serve. The
    /// list then holds the rejections of the group's SecurityAssociations and may be empty.
    pub outcome: Result<ValidatedGroup<'a>, Vec<Rejection>>,
    /// The accepted GroupMembers.
    pub members: Vec<&'a GroupMember>,
}

/// The validation result for a set of objects.
#[derive(Clone, Debug)]
pub struct Judgement<'a> {
    /// Every group, in the order given.
    pub groups: Vec<JudgedGroup<'a>>,
    /// Rejections of SecurityAssociations and GroupMembers whose group is missing or incompatible
    /// with them.
    pub strays: Vec<Rejection>,
}

impl<'a> Judgement<'a> {
    /// Returns the rejections of all objects.
    pub fn rejections(&self) -> impl Iterator<Item = &Rejection> {
        let of_groups = self.groups.iter().flat_map(|judged| match &judged.outcome {
            Ok(validated) => validated.rejections.iter(),
            Err(rejections) => rejections.iter(),
        });
        of_groups.chain(&self.strays)
    }

    /// Returns the rejection of the object with `kind` and `name`, if any.
    pub fn rejection(&self, kind: &str, name: &str) -> Option<&Rejection> {
        let mut rejections = self.rejections();
        rejections.find(|rejection| rejection.kind == kind && rejection.name == name)
    }

    /// Returns the validation result for the group `name`.
    pub fn find(&self, name: &str) -> Option<&JudgedGroup<'a>> {
        let mut groups = self.groups.iter();
        groups.find(|judged| judged.group.metadata.name.as_deref() == Some(name))
    }

    /// Returns the group `name` if it passed validation.
    pub fn group(&self, name: &str) -> Option<&ValidatedGroup<'a>> {
        self.find(name)?.outcome.as_ref().ok()
    }
}

/// Validates all objects. The older object wins a conflict. Objects without a creation timestamp
/// (loaded from files) are ranked in the given order.
pub fn validate<'a>(
    groups: &'a [impl Borrow<GetVpnGroup>],
    associations: &'a [impl Borrow<SecurityAssociation>],
    members: &'a [impl Borrow<GroupMember>],
) -> Judgement<'a> {
    validate_with_shared(groups, associations, members, &[] as &[GetVpnGroup])
}

/// Like [`validate`], for the objects of one namespace. `shared` lists the groups in other
/// namespaces that allow this namespace.
pub fn validate_with_shared<'a>(
    groups: &'a [impl Borrow<GetVpnGroup>],
    associations: &'a [impl Borrow<SecurityAssociation>],
    members: &'a [impl Borrow<GroupMember>],
    shared: &[impl Borrow<GetVpnGroup>],
) -> Judgement<'a> {
    let groups: Vec<&GetVpnGroup> = groups.iter().map(Borrow::borrow).collect();
    let associations: Vec<&SecurityAssociation> = associations.iter().map(Borrow::borrow).collect();
    let judge = |group: &&'a GetVpnGroup| judge(group, &groups, &associations);
    let mut judged: Vec<JudgedGroup<'a>> = groups.iter().map(judge).collect();
    refuse_equal_numbers(&mut judged);
    let mut strays = Vec::new();
    for object in associations {
        let wanted = &object.spec.group_ref.name;
        let is_named = |group: &&GetVpnGroup| names_group(&object.metadata, wanted, group);
        if !groups.iter().any(is_named) {
            strays.push(not_found(object, GROUP_REF, wanted));
        }
    }
    let key_servers = labels_of_key_servers(&groups);
    for member in members.iter().map(Borrow::borrow) {
        let wanted = GroupKey::of_member(member);
        let judged = judged
            .iter_mut()
            .find(|it| GroupKey::of(it.group) == wanted);
        let given = judged.as_ref().map(|it| it.group);
        let group = if sharing::is_foreign(member) {
            let own = sharing::namespace(&member.metadata);
            let mut shared = shared.iter().map(Borrow::borrow);
            let group = given
                .filter(|group| sharing::may_allow(group, own))
                .or_else(|| shared.find(|group| GroupKey::of(group) == wanted));
            sharing::check(member, group)
        } else {
            given.ok_or_else(|| not_found(member, GROUP_REF, wanted.name))
        };
        let host = judged.as_ref().and_then(|it| it.host);
        let checked = group.and_then(|group| {
            check_order(member, host.unwrap_or(group))?;
            check_nat_traversal(member, group)?;
            check_selector(member, &key_servers)
        });
        match (checked, judged) {
            (Ok(()), Some(judged)) => judged.members.push(member),
            (Ok(()), None) => {}
            (Err(rejection), _) => strays.push(rejection),
        }
    }
    Judgement {
        groups: judged,
        strays,
    }
}

/// Validates one group and its SecurityAssociations, but not its GroupMembers.
fn judge<'a>(
    group: &'a GetVpnGroup,
    groups: &[&'a GetVpnGroup],
    associations: &[&'a SecurityAssociation],
) -> JudgedGroup<'a> {
    let associations = associations.iter().copied();
    let (host, outcome) = match host(groups, group) {
        // External key servers define their groups' rules, so SecurityAssociations do not apply.
        _ if group.spec.external_key_servers.is_some() => {
            let message = "the group has `externalKeyServers`, which define its rules; configure the rules on those key servers and delete this object";
            let refused = associations
                .filter(|it| names_group(&it.metadata, &it.spec.group_ref.name, group))
                .map(|it| it.refuse(GROUP_REF, Reason::InvalidReference, message));
            (None, Err(refused.collect()))
        }
        Ok(host) => {
            let shared = check_sharing(groups, group);
            let outcome = shared.and_then(|()| group::validate(group, associations));
            (Some(host), outcome)
        }
        Err(rejection) => (None, Err(vec![rejection])),
    };
    JudgedGroup {
        group,
        host,
        outcome,
        members: Vec::new(),
    }
}

fn check_nat_traversal(member: &GroupMember, group: &GetVpnGroup) -> Result<(), Rejection> {
    let external = group.spec.external_key_servers.as_ref();
    let by_gdoi = external.is_some_and(|it| it.protocol == KeyProtocol::Gdoi);
    if !by_gdoi || member.spec.nat_traversal != NatTraversal::Required {
        return Ok(());
    }
    let message = "cannot be required with GDOI; use 'Auto' or 'Disabled'";
    Err(member.refuse("spec.natTraversal", Reason::InvalidValue, message))
}

fn not_found(object: &impl Refuse, field: &str, group: &str) -> Rejection {
    let message = format!("there is no GetVpnGroup `{group}` in this namespace");
    object.refuse(field, Reason::GroupNotFound, message)
}

/// Returns the group whose key servers serve `group`.
fn host<'a>(
    groups: &[&'a GetVpnGroup],
    group: &'a GetVpnGroup,
) -> Result<&'a GetVpnGroup, Rejection> {
    let Some(from) = &group.spec.key_servers_from else {
        return Ok(group);
    };
    let field = "spec.keyServersFrom.groupRef.name";
    let wanted = &from.group_ref.name;
    let mut all = groups.iter().copied();
    let host = all.find(|other| names_group(&group.metadata, wanted, other));
    let host = host.ok_or_else(|| not_found(group, field, wanted))?;
    if host.spec.key_servers.is_none() {
        let message = format!(
            "`{wanted}` has no key servers of its own; reference a group that has `keyServers`"
        );
        return Err(group.refuse(field, Reason::InvalidReference, message));
    }
    Ok(host)
}

/// Rejects a group that shares its key servers but has authorization disabled. Shared key servers
/// need authorization rules for each group.
fn check_sharing(groups: &[&GetVpnGroup], group: &GetVpnGroup) -> Result<(), Vec<Rejection>> {
    let guest = groups.iter().find(|other| {
        let from = other.spec.key_servers_from.as_ref();
        from.is_some_and(|from| names_group(&other.metadata, &from.group_ref.name, group))
    });
    match guest {
        Some(guest) if group.spec.authorization.mode == AuthorizationMode::Disabled => {
            let message = format!(
                "may not be 'Disabled' while `{}` uses the same key servers; specify which members may join this group",
                name(&guest.metadata)
            );
            let (field, reason) = ("spec.authorization.mode", Reason::AuthorizationRequired);
            Err(vec![group.refuse(field, reason, message)])
        }
        _ => Ok(()),
    }
}

/// Rejects all but the oldest of the groups that have the same ID on the same key servers.
fn refuse_equal_numbers(judged: &mut [JudgedGroup<'_>]) {
    let mut by_age: Vec<&mut JudgedGroup<'_>> = judged.iter_mut().collect();
    by_age.sort_by_cached_key(|judged| age(&judged.group.metadata));
    let mut owners: HashMap<(*const GetVpnGroup, i32), &GetVpnGroup> = HashMap::new();
    for judged in by_age {
        let Some(host) = judged.host else { continue };
        let (group, number) = (judged.group, judged.group.spec.group_id);
        let owner = *owners.entry((host, number)).or_insert(group);
        if !std::ptr::eq(owner, group) {
            let owner = name(&owner.metadata);
            let message =
                format!("group ID {number} is already used by `{owner}` on the same key servers");
            let rejection = group.refuse("spec.groupID", Reason::GroupIdConflict, message);
            judged.outcome = Err(vec![rejection]);
        }
    }
}

/// Checks that `keyServerOrder` lists only existing key servers.
fn check_order(member: &GroupMember, host: &GetVpnGroup) -> Result<(), Rejection> {
    let replicas = match &host.spec.external_key_servers {
        Some(external) => i32::try_from(external.addresses.len()).ok(),
        None => host.spec.key_servers.as_ref().map(|it| it.replicas),
    };
    let Some(count) = replicas else { return Ok(()) };
    let mut order = member.spec.key_server_order.iter();
    let Some(Ordinal(beyond)) = order.find(|ordinal| ordinal.0 >= count) else {
        return Ok(());
    };
    let message =
        format!("refers to key server {beyond}, but the group has {count}, numbered from 0");
    Err(member.refuse("spec.keyServerOrder", Reason::InvalidValue, message))
}

/// Returns each group that has its own key servers, with the labels of the key server pods.
fn labels_of_key_servers<'a>(groups: &[&'a GetVpnGroup]) -> Vec<(&'a GetVpnGroup, Labels)> {
    let labels = |group: &&'a GetVpnGroup| {
        let mut labels = group.spec.key_servers.as_ref()?.pod_metadata.labels.clone();
        let group_name = name(&group.metadata);
        labels.extend(labels::of_group(&group_name));
        labels.extend(labels::key_servers(&group_name));
        Some((*group, labels))
    };
    groups.iter().filter_map(labels).collect()
}

/// Rejects a selector that matches key server pods, which cannot be members. An empty selector
/// implicitly excludes key servers.
fn check_selector(
    member: &GroupMember,
    key_servers: &[(&GetVpnGroup, Labels)],
) -> Result<(), Rejection> {
    let Some(selector) = &member.spec.pod_selector else {
        return Ok(());
    };
    let wanted = &selector.match_labels;
    let mut key_servers = key_servers.iter();
    let chosen = key_servers.find(|(_, own)| !wanted.is_empty() && labels::fit(own, wanted));
    match chosen {
        Some((group, _)) if same_namespace(&member.metadata, &group.metadata) => {
            let message = format!(
                "selects the key servers of `{}`; a key server cannot be a member: use labels that only members have",
                name(&group.metadata)
            );
            Err(member.refuse(
                "spec.podSelector.matchLabels",
                Reason::InvalidValue,
                message,
            ))
        }
        _ => Ok(()),
    }
}
