//! Distinguishes the objects that the operator owns from unrelated objects with the same name.
//!
//! Every object that the operator creates has the labels of [`crate::labels::for_group`] or
//! [`crate::labels::for_operator`]. Objects that are deleted with their group also have a
//! controller reference to the group's `metadata.uid`. The operator owns an object if:
//!
//! * this exact group controls the object, regardless of its labels; or
//! * the object has all of the operator's labels and no unrelated controller. This covers objects
//!   restored from a backup, which have no owner or reference an earlier group with the same name
//!   and a different UID.
//!
//! A user's object cannot match by accident: it would need both
//! `app.kubernetes.io/managed-by: getvpn-operator` and this group's label. Field managers are
//! ignored, because backups may lose them and users may edit the operator's objects.

use std::fmt::Write as _;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::{labels, names};

/// An object that the operator does not own but whose name it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConflictingObject {
    pub kind: String,
    pub name: String,
    /// The group that needs the name, or `None` if the operator itself needs it.
    pub group: Option<String>,
}

impl ConflictingObject {
    /// Describes the existing object that occupies the name of `desired`.
    pub fn from_desired(kind: &str, desired: &ObjectMeta) -> Self {
        Self {
            kind: kind.to_owned(),
            name: desired.name.clone().unwrap_or_default(),
            group: labels::get(desired, labels::GROUP).map(str::to_owned),
        }
    }

    /// Returns whether the key servers can run without the object that this conflict blocks.
    pub fn is_optional(&self) -> bool {
        let group = self.group.as_deref().unwrap_or_default();
        match self.kind.as_str() {
            "PodDisruptionBudget" => true,
            "Secret" => {
                [names::admin_secret(group), names::reader_secret(group)].contains(&self.name)
            }
            "Service" => self.name == names::register_service(group),
            _ => false,
        }
    }
}

/// Formats a message that lists the conflicting objects and the remedy.
pub fn conflict_message(conflicts: &[ConflictingObject]) -> String {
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

/// Returns whether `existing` is the operator's instance of `desired`, and not an unrelated object
/// with the same name.
pub fn is_owned(desired: &ObjectMeta, existing: &ObjectMeta) -> bool {
    let (ours, theirs) = (controller(desired), controller(existing));
    if let (Some(ours), Some(theirs)) = (ours, theirs)
        && ours.uid == theirs.uid
    {
        return true;
    }
    let adoptable =
        theirs.is_none_or(|theirs| ours.is_some_and(|ours| same_kind_and_name(ours, theirs)));
    let ours = desired.labels.as_ref();
    adoptable && ours.is_some_and(|ours| labels::contains_all(labels::get_all(existing), ours))
}

/// Returns the owner references to apply to `existing`, which must satisfy [`is_owned`].
///
/// An object can have only one controller. A reference to an earlier group with the same name is
/// demoted to a plain owner reference, which Kubernetes then removes.
pub fn owner_references(
    desired: &ObjectMeta,
    existing: &ObjectMeta,
) -> Option<Vec<OwnerReference>> {
    let mut owners = desired.owner_references.clone()?;
    let earlier = controller(existing).filter(|earlier| {
        let mut owners = owners.iter();
        owners.all(|owner| owner.uid != earlier.uid)
    });
    if let Some(earlier) = earlier {
        owners.push(OwnerReference {
            controller: Some(false),
            ..earlier.clone()
        });
    }
    Some(owners)
}

/// Returns whether a PersistentVolumeClaim belongs to a key server of `group`. A StatefulSet copies
/// its pod selector labels to its claims.
pub fn is_key_server_claim(group: &str, claim: &ObjectMeta) -> bool {
    labels::contains_all(labels::get_all(claim), &labels::key_servers(group))
}

fn controller(meta: &ObjectMeta) -> Option<&OwnerReference> {
    let mut owners = meta.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true))
}

/// Returns whether both references have the same API group, kind and name. Their UIDs may differ.
fn same_kind_and_name(ours: &OwnerReference, theirs: &OwnerReference) -> bool {
    let group = |owner: &OwnerReference| {
        let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
        group.to_owned()
    };
    group(ours) == group(theirs) && ours.kind == theirs.kind && ours.name == theirs.name
}
