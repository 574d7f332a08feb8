//! Which objects the operator may change, and which are somebody else's that only have a name it needs.
//!
//! Whatever the operator makes has the labels of [`crate::labels::of_group`] or [`crate::labels::of_operator`], and what
//! goes with its group is controlled by it: an owner reference names the group's `metadata.uid`. So an object is ours
//!
//! * when this very group controls it, whatever became of its labels; or
//! * when it has all our labels and nobody else controls it. That is what a backup gives back: without an owner, or with
//!   an earlier group of the same name, whose `metadata.uid` was another.
//!
//! A user's own object is neither by accident: it would need `app.kubernetes.io/managed-by: getvpn-operator` together
//! with the label of the very group that needs its name. Who wrote its fields is no sign, since backups may lose that, and
//! users may edit our objects.

use std::fmt::Write as _;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::{labels, names};

/// An object of somebody else, which has a name that the operator needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Foreign {
    pub kind: String,
    pub name: String,
    /// The group that needs the name; none when that is the operator itself.
    pub group: Option<String>,
}

impl Foreign {
    /// The object that is there instead of `wanted`.
    pub fn instead_of(kind: &str, wanted: &ObjectMeta) -> Self {
        Self {
            kind: kind.to_owned(),
            name: wanted.name.clone().unwrap_or_default(),
            group: labels::get(wanted, labels::GROUP).map(str::to_owned),
        }
    }

    /// Whether key servers can run while the group does not have this object of its own.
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

/// Says which objects are in the way, and what to do.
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
        " {is} there and not of {whom}, which leaves {them} alone and needs the name: delete {them} or make {them} again under another name{or}"
    );
    text
}

/// Whether `present` is the object that the operator wants as `wanted`, rather than one of somebody else with that name.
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

/// The owners to apply to `present`, which [`is_ours`]. An object has one controller: an earlier group of the name that still
/// is it stops being so, and Kubernetes then removes the reference.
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

/// Whether a volume claim was made for a key server of the group: its StatefulSet gives claims the labels of the pods.
pub fn is_claim_of(group: &str, claim: &ObjectMeta) -> bool {
    labels::fit(labels::of(claim), &labels::key_servers(group))
}

fn controller(meta: &ObjectMeta) -> Option<&OwnerReference> {
    let mut owners = meta.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true))
}

/// Whether `theirs` names an earlier object of the kind and name of `ours`.
fn is_earlier(ours: &OwnerReference, theirs: &OwnerReference) -> bool {
    let group = |owner: &OwnerReference| {
        let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
        group.to_owned()
    };
    group(ours) == group(theirs) && ours.kind == theirs.kind && ours.name == theirs.name
}
