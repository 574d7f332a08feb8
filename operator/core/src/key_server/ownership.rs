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
pub struct Foreign {
    pub kind: String,
    pub name: String,
    /// The group that needs the name, or `None` if the operator itself needs it.
    pub group: Option<String>,
}

impl Foreign {
    /// Describes the existing object that occupies the name of `desired`.
    pub fn instead_of(kind: &str, wanted: &ObjectMeta) -> Self {
        Self {
            kind: kind.to_owned(),
            name: wanted.name.clone().unwrap_or_default(),
            group: labels::get(wanted, labels::GROUP).map(str::to_owned),
        }
    }

    /// Returns whether the key servers can run without the object that this conflict blocks.
    pub fn is_dispensable(&self) -> bool {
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
pub fn explain(foreign: &[Foreign]) -> String {
    let mut text = String::new();
    for (index, object) in foreign.iter().enumerate() {
        let between = match index {
            0 => "",
            _ if index + 1 == foreign.len() => " and ",
            _ => ", ",
        };
        let _ = write!(text, "{between}{} `{}`", object.kind, object.name);
    }
    let (is, them) = match foreign {
        [_] => ("is", "it"),
        _ => ("are", "them"),
    };
    let (whom, or) = if foreign.iter().any(|object| object.group.is_none()) {
        ("the operator", "")
    } else {
        ("this group", ", or give the group another name")
    };
    let _ = write!(
        text,
        " {is} not owned by {whom}, which needs the name and will not modify {them}: delete {them} or recreate {them} under another name{or}"
    );
    text
}

/// Returns whether `existing` is the operator's instance of `desired`, and not an unrelated object
/// with the same name.
pub fn is_ours(wanted: &ObjectMeta, present: &ObjectMeta) -> bool {
    let (ours, theirs) = (controller(wanted), controller(present));
    if let (Some(ours), Some(theirs)) = (ours, theirs)
        && ours.uid == theirs.uid
    {
        return true;
    }
    let free = theirs.is_none_or(|theirs| ours.is_some_and(|ours| is_earlier(ours, theirs)));
    let ours = wanted.labels.as_ref();
    free && ours.is_some_and(|ours| labels::fit(labels::of(present), ours))
}

/// Returns the owner references to apply to `existing`, which must satisfy [`is_owned`].
///
/// An object can have only one controller. A reference to an earlier group with the same name is
/// demoted to a plain owner reference, which Kubernetes then removes.
pub fn owners(wanted: &ObjectMeta, present: &ObjectMeta) -> Option<Vec<OwnerReference>> {
    let mut owners = wanted.owner_references.clone()?;
    let earlier = controller(present).filter(|earlier| {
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
pub fn is_claim_of(group: &str, claim: &ObjectMeta) -> bool {
    labels::fit(labels::of(claim), &labels::key_servers(group))
}

fn controller(meta: &ObjectMeta) -> Option<&OwnerReference> {
    let mut owners = meta.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true))
}

/// Returns whether both references have the same API group, kind and name. Their UIDs may differ.
fn is_earlier(ours: &OwnerReference, theirs: &OwnerReference) -> bool {
    let group = |owner: &OwnerReference| {
        let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
        group.to_owned()
    };
    group(ours) == group(theirs) && ours.kind == theirs.kind && ours.name == theirs.name
}
