//! Converts the GET VPN parts of Cisco IOS configurations to GetVpnGroup, SecurityAssociation and
//! GroupMember resources. This module does no I/O.
//!
//! [`convert()`] parses the `show running-config` output of key servers and group members. It
//! returns the resources as YAML, with a [`Note`] for each setting that could not be converted
//! exactly. The output always passes API server validation, and anything that the operator would
//! reject is reported in a note.
//!
//! When an exact conversion is impossible, the importer leaves less traffic unencrypted rather than
//! more, and adds a note. Two IOS ACL types use different terms than getvpn: in a crypto map ACL
//! and in a fail-close ACL, `permit` blocks plaintext and `deny` allows it.
//!
//! [`convert_for_routers`] produces groups that the routers themselves can join, and the commands
//! that migrate them.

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

pub use convert::routers::{MigrationAddresses, Router, RouterScript};
pub use note::{Note, Severity};

use crds::policy::GroupPolicy;
use operator_core::{namespace, policy};

use super::yaml::{Node, to_printable_ascii};

#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The name used for this configuration in notes, usually the file name.
    pub name: &'a str,
    pub text: &'a str,
}

/// The result of converting IOS configurations.
#[derive(Clone, Debug, Default)]
pub struct Import {
    /// The resources: groups, then security associations, then members.
    pub(crate) objects: Vec<Node>,
    /// Notes on settings that were dropped, changed or need review, sorted by source and line.
    pub notes: Vec<Note>,
}

impl Import {
    /// Renders the resources as YAML documents, preceded by the notes as comments. Returns an empty
    /// string if there are no resources.
    pub fn to_yaml(&self) -> String {
        if self.objects.is_empty() {
            return String::new();
        }
        let mut text = String::new();
        if !self.notes.is_empty() {
            text.push_str(
                "# Import notes, one for each difference from the original configuration:\n",
            );
            for note in &self.notes {
                text.push_str(&format!("#   {}\n", to_printable_ascii(&note.to_string())));
            }
        }
        for object in &self.objects {
            text.push_str("---\n");
            text.push_str(&object.to_document());
        }
        text
    }

    /// Returns the key server policy of each group that passes validation.
    pub fn policies(&self) -> Vec<GroupPolicy> {
        let Ok(all) = crds::load("result", &self.to_yaml()) else {
            return Vec::new();
        };
        let validation = namespace::validate(&all.groups, &all.security_associations, &all.members);
        let groups = validation.groups.iter();
        groups
            .filter_map(|result| policy::build(result.outcome.as_ref().ok()?).ok())
            .collect()
    }

    /// Returns whether the input contained no GET VPN configuration.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }
}

/// Converts IOS configurations to resources. Groups with the same identity are merged across
/// configurations. A key server's configuration provides the policy, and each member's
/// configuration becomes a GroupMember.
pub fn convert(sources: &[Source<'_>]) -> Import {
    let mut notes = note::Notes::default();
    let devices = read::parse_devices(sources, false, &mut notes);
    let objects = convert::build_objects(&devices, &mut notes);
    let mut import = Import {
        objects,
        notes: notes.finish(),
    };
    import.notes.extend(convert::validate_output(&import));
    import
}

/// Converts IOS configurations to groups that accept GDOI members, and returns the routers that
/// will join them.
///
/// # Errors
/// Returns every reason why the result would be rejected, or would leave traffic unencrypted that
/// the old key servers protect.
pub fn convert_for_routers(
    sources: &[Source<'_>],
    addresses: &MigrationAddresses,
) -> Result<(Import, Vec<Router>), Vec<Note>> {
    let mut notes = note::Notes::default();
    let devices = read::parse_devices(sources, true, &mut notes);
    let (objects, routers) = convert::routers::build_migration(&devices, addresses, &mut notes);
    if !notes.blockers.is_empty() {
        return Err(notes.blockers);
    }
    let mut import = Import {
        objects,
        notes: notes.finish(),
    };
    let (rejections, warnings): (Vec<Note>, Vec<Note>) = convert::validate_output(&import)
        .into_iter()
        .partition(|note| note.severity == Severity::Lost);
    if !rejections.is_empty() {
        return Err(rejections);
    }
    import.notes.extend(warnings);
    Ok((import, routers))
}
