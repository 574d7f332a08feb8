//! Distinguishes operator-owned objects from unrelated objects with the same name.
//!
//! The operator labels all of its objects (see [`crate::objects::labels::for_group`] and
//! [`crate::objects::labels::for_operator`]). An object that must be garbage-collected with a group also
//! gets a controller reference. The operator owns an object in two cases:
//!
//! * The controller reference has the group's current UID. Labels are then ignored.
//! * The object has all of the operator's labels and no unrelated controller. This case covers a
//!   restore from backup, which leaves the owner reference missing or stale.
//!
//! A user's object cannot match by accident. It would need both
//! `app.kubernetes.io/managed-by: getvpn-operator` and the group's label.
//!
//! `managedFields` is ignored. Backups may drop that field, and user edits change it.

use std::fmt::Write as _;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::objects::{labels, names};

/// A name collision: an unrelated object already has the name of an object that the operator must
/// create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConflictingObject {
    pub kind: String,
    pub name: String,
    /// The group for which the operator tried to create the object. `None` if the object was for
    /// the operator itself.
    pub group: Option<String>,
}

impl ConflictingObject {
    /// Records a name collision. `kind` and `desired` describe the object that the operator could
    /// not create.
    pub fn from_desired(kind: &str, desired: &ObjectMeta) -> Self {
        Self {
            kind: kind.to_owned(),
            name: desired.name.clone().unwrap_or_default(),
            group: labels::get(desired, labels::GROUP_LABEL).map(str::to_owned),
        }
    }

    /// Returns whether the name collision affects only an optional object, such as the
    /// PodDisruptionBudget. The key servers can then still run.
    pub fn affects_only_optional_object(&self) -> bool {
        let group = self.group.as_deref().unwrap_or_default();
        match self.kind.as_str() {
            "PodDisruptionBudget" => true,
            "Secret" => {
                [names::admin_secret_name(group), names::read_only_client_secret_name(group)]
                    .contains(&self.name)
            }
            "Service" => self.name == names::registration_service_name(group),
            _ => false,
        }
    }
}

/// Formats a message that lists the conflicting objects and the remedy.
pub fn format_name_conflicts(conflicts: &[ConflictingObject]) -> String {
    let mut message = String::new();
    for (index, object) in conflicts.iter().enumerate() {
        let separator = match index {
            0 => "",
            _ if index + 1 == conflicts.len() => " and ",
            _ => ", ",
        };
        let _ = write!(message, "{separator}{} `{}`", object.kind, object.name);
    }
    let (verb, pronoun) = match conflicts {
        [_] => ("is", "it"),
        _ => ("are", "them"),
    };
    let (owner, alternative) = if conflicts.iter().any(|object| object.group.is_none()) {
        ("the operator", "")
    } else {
        ("this group", ", or give the group another name")
    };
    let _ = write!(
        message,
        " {verb} not owned by {owner}, which needs the name and will not modify {pronoun}: delete {pronoun} or recreate {pronoun} under another name{alternative}"
    );
    message
}

/// Returns whether the operator owns an existing object. Compares the object's labels and
/// controller reference with the desired metadata.
pub fn is_owned_by_operator(desired: &ObjectMeta, existing: &ObjectMeta) -> bool {
    let ours = find_controller_reference(desired);
    let theirs = find_controller_reference(existing);
    if let (Some(ours), Some(theirs)) = (ours, theirs)
        && ours.uid == theirs.uid
    {
        return true;
    }
    let adoptable =
        theirs.is_none_or(|theirs| ours.is_some_and(|ours| have_same_kind_and_name(ours, theirs)));
    let ours = desired.labels.as_ref();
    adoptable && ours.is_some_and(|ours| labels::contains_all(labels::get_all(existing), ours))
}

/// Builds the owner references for an existing object that satisfies [`is_owned_by_operator`].
///
/// After a group is recreated, the object may still list the deleted group as its controller. An
/// object can have only one controller, so the stale reference gets `controller: false`. Kubernetes
/// removes the stale reference later.
pub fn merge_owner_references(
    desired: &ObjectMeta,
    existing: &ObjectMeta,
) -> Option<Vec<OwnerReference>> {
    let mut owners = desired.owner_references.clone()?;
    let earlier = find_controller_reference(existing).filter(|earlier| {
        let mut owners = owners.iter();
        owners.all(|owner| owner.uid != earlier.uid)
    });
    if let Some(earlier) = earlier {
        owners.push(OwnerReference { controller: Some(false), ..earlier.clone() });
    }
    Some(owners)
}

/// Returns whether a PersistentVolumeClaim belongs to one of the group's key servers. Checks for
/// the pod selector labels, which a StatefulSet copies to each claim.
pub fn is_key_server_pvc(group: &str, claim: &ObjectMeta) -> bool {
    labels::contains_all(labels::get_all(claim), &labels::for_key_server_pods(group))
}

fn find_controller_reference(meta: &ObjectMeta) -> Option<&OwnerReference> {
    let mut owners = meta.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true))
}

/// Returns whether both references have the same API group, kind and name. Their UIDs may differ.
fn have_same_kind_and_name(ours: &OwnerReference, theirs: &OwnerReference) -> bool {
    let group = |owner: &OwnerReference| {
        let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
        group.to_owned()
    };
    group(ours) == group(theirs) && ours.kind == theirs.kind && ours.name == theirs.name
}
