//! The GET VPN parts of Cisco IOS configurations as our three resources. Pure.
//!
//! [`convert()`] reads one or more configurations (`show running-config` of key servers and of group members) and gives
//! the resources as YAML, with a [`Note`] for everything that could not be carried over as it was. What it writes is
//! accepted by the API server; what the operator would not accept is said in a note.
//!
//! Where the choice is between more and less traffic unencrypted, less is chosen, and a note says so. Two of the lists of
//! IOS have other words than ours: in the list of a crypto map and in a fail-close list `permit` holds traffic back and
//! `deny` lets it go unencrypted.
//!
//! [`convert_for_routers`] gives groups that the routers themselves can join, and the commands that move them there.

mod address;
mod convert;
mod device;
mod entry;
mod grammar;
mod line;
mod note;
mod port;
mod read;
mod rule;
mod running;
mod service;
mod statement;
mod text;

pub use convert::routers::{Addresses, Commands, Router};
pub use note::{Note, Weight};

use crds::policy::GroupPolicy;
use operator_core::{namespace, policy};

use super::yaml::{Node, plain};

#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// What notes call it, usually the file's name.
    pub name: &'a str,
    pub text: &'a str,
}

/// What was made of configurations.
#[derive(Clone, Debug, Default)]
pub struct Import {
    /// The resources: groups, then security associations, then members.
    pub(crate) objects: Vec<Node>,
    /// What was not carried over, was changed or deserves a look; by source and line.
    pub notes: Vec<Note>,
}

impl Import {
    /// The resources as YAML documents, with the notes as comments in front; empty when there is none.
    pub fn yaml(&self) -> String {
        if self.objects.is_empty() {
            return String::new();
        }
        let mut text = String::new();
        if !self.notes.is_empty() {
            text.push_str("# Notes of the import, one for each thing that is not as it was:\n");
            for note in &self.notes {
                text.push_str(&format!("#   {}\n", plain(&note.to_string())));
            }
        }
        for object in &self.objects {
            text.push_str("---\n");
            text.push_str(&object.document());
        }
        text
    }

    /// What key servers take of the groups that are accepted.
    pub fn policies(&self) -> Vec<GroupPolicy> {
        let Ok(all) = crds::load("result", &self.yaml()) else {
            return Vec::new();
        };
        let judgement = namespace::validate(&all.groups, &all.security_associations, &all.members);
        let groups = judgement.groups.iter();
        groups
            .filter_map(|judged| policy::build(judged.outcome.as_ref().ok()?).ok())
            .collect()
    }

    /// Whether no GET VPN was found.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }
}

/// Converts configurations. Groups with the same identity in several of them are one group: a key server's
/// configuration gives its policy, those of members give a GroupMember each.
pub fn convert(sources: &[Source<'_>]) -> Import {
    let mut notes = note::Notes::default();
    let devices = read::devices(sources, false, &mut notes);
    let objects = convert::objects(&devices, &mut notes);
    let mut import = Import {
        objects,
        notes: notes.finish(),
    };
    import.notes.extend(convert::judged(&import));
    import
}

/// Converts configurations into groups that admit members with GDOI, and gives the routers that are to join them.
///
/// # Errors
/// Every reason why the result would leave traffic unencrypted that the old key servers protect, or would be refused.
pub fn convert_for_routers(
    sources: &[Source<'_>],
    addresses: &Addresses,
) -> Result<(Import, Vec<Router>), Vec<Note>> {
    let mut notes = note::Notes::default();
    let devices = read::devices(sources, true, &mut notes);
    let (objects, routers) = convert::routers::objects(&devices, addresses, &mut notes);
    if !notes.obstacles.is_empty() {
        return Err(notes.obstacles);
    }
    let mut import = Import {
        objects,
        notes: notes.finish(),
    };
    let (refusals, warnings): (Vec<Note>, Vec<Note>) = convert::judged(&import)
        .into_iter()
        .partition(|note| note.weight == Weight::Lost);
    if !refusals.is_empty() {
        return Err(refusals);
    }
    import.notes.extend(warnings);
    Ok((import, routers))
}
