//! Converts the GET VPN parts of Cisco IOS configurations to GetVpnGroup, SecurityAssociation and
//! GroupMember resources. This module does no I/O.
//!
//! [`convert()`] parses the `show running-config` output of key servers and group members, and
//! returns the resources as YAML. The output always passes API server validation. An [`ImportNote`]
//! reports each inexact conversion and anything that the operator would reject.
//!
//! If a setting has no exact equivalent, the importer errs on the side of encrypting more traffic.
//!
//! In IOS crypto map ACLs and fail-close ACLs, `permit` blocks plaintext and `deny` allows
//! plaintext. getvpn lists the allowed plaintext flows in `bypass` and `failClosed.allowClear`
//! instead.
//!
//! [`convert_for_router_migration`] produces groups that the existing routers can join. It also generates
//! the IOS commands to migrate the routers.

mod acl_entry;
mod address;
mod convert;
mod device;
mod device_parser;
mod grammar;
mod line;
mod note;
mod port;
mod rule;
mod running_config;
mod service;
mod statement;
mod text;

pub use convert::routers::{MigrationAddresses, Router, RouterScript};
pub use note::{ImportNote, Severity};

use crds::policy::GroupPolicy;
use operator_core::resources::{namespace, policy};

use super::yaml::{YamlNode, to_printable_ascii};

#[derive(Clone, Copy, Debug)]
pub struct IosConfigFile<'a> {
    /// The name used for this configuration in notes, usually the file name.
    pub name: &'a str,
    pub text: &'a str,
}

/// The result of converting IOS configurations.
#[derive(Clone, Debug, Default)]
pub struct ImportOutput {
    /// The generated resources, in this order: GetVpnGroups, SecurityAssociations, GroupMembers.
    pub(crate) objects: Vec<YamlNode>,
    /// Messages for the user about dropped settings, changed settings and settings to review.
    /// Sorted by input file and line.
    pub notes: Vec<ImportNote>,
}

impl ImportOutput {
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

    /// Builds the policy of each valid group, in the format that key servers use.
    pub fn build_group_policies(&self) -> Vec<GroupPolicy> {
        let Ok(all) = crds::load("result", &self.to_yaml()) else {
            return Vec::new();
        };
        let validation =
            namespace::validate_resources(&all.groups, &all.security_associations, &all.members);
        let groups = validation.groups.iter();
        groups.filter_map(|result| policy::build(result.outcome.as_ref().ok()?).ok()).collect()
    }

    /// Returns whether the input contained no GET VPN configuration.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }
}

/// Converts IOS configurations to resources. Groups with the same identity are merged across
/// configurations. A key server's configuration provides the policy, and each member's
/// configuration becomes a GroupMember.
pub fn convert(sources: &[IosConfigFile<'_>]) -> ImportOutput {
    let mut notes = note::ImportNotes::default();
    let devices = device_parser::parse_devices(sources, false, &mut notes);
    let objects = convert::build_custom_resources(&devices, &mut notes);
    let mut import = ImportOutput { objects, notes: notes.finish() };
    import.notes.extend(convert::validate_output(&import));
    import
}

/// Converts IOS configurations to groups that Cisco routers can join over GDOI. Also returns those
/// routers.
///
/// # Errors
/// Fails if the generated resources would be rejected, or if currently encrypted traffic would
/// become plaintext. The error lists all reasons.
pub fn convert_for_router_migration(
    sources: &[IosConfigFile<'_>],
    addresses: &MigrationAddresses,
) -> Result<(ImportOutput, Vec<Router>), Vec<ImportNote>> {
    let mut notes = note::ImportNotes::default();
    let devices = device_parser::parse_devices(sources, true, &mut notes);
    let (objects, routers) = convert::routers::build_migration(&devices, addresses, &mut notes);
    if !notes.blockers.is_empty() {
        return Err(notes.blockers);
    }
    let mut import = ImportOutput { objects, notes: notes.finish() };
    let (rejections, warnings): (Vec<ImportNote>, Vec<ImportNote>) =
        convert::validate_output(&import)
            .into_iter()
            .partition(|note| note.severity == Severity::Lost);
    if !rejections.is_empty() {
        return Err(rejections);
    }
    import.notes.extend(warnings);
    Ok((import, routers))
}
