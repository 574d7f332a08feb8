//! Converts parsed IOS devices to getvpn resources.

mod access_control;
mod association;
mod bypass;
mod group;
mod member;
mod name;
mod registration;
pub(super) mod routers;
mod rule_batches;
mod rules;
mod timing;

use std::net::IpAddr;

use operator_core::resources::group::RejectionReason;
use operator_core::resources::{namespace, policy};

use super::ImportOutput;
use super::device::{Device, GdoiGroupBlock, GroupIdentity, ServerLocalBlock};
use super::note::{ImportNote, ImportNotes, Severity};
use crate::import::yaml::YamlNode;
use name::NameAllocator;

/// An IOS group to convert, with the configurations of its key servers. There is always at least
/// one key server.
struct ImportedGroup<'a> {
    /// Name of the GetVpnGroup.
    name: String,
    identity: GroupIdentity,
    /// The configurations of the group's key servers. The first entry provides the policy.
    servers: Vec<(&'a Device, &'a GdoiGroupBlock, &'a ServerLocalBlock)>,
    /// Key server addresses, indexed by StatefulSet ordinal. An unknown address is `None`.
    addresses: Vec<Option<IpAddr>>,
    /// The group's ACLs, split into permit rules and deny rules. The key server sends the permit
    /// rules over GDOI. The deny rules are configured locally on each router. `None` unless Cisco
    /// routers will join the group.
    split: Option<routers::PermitAndDenyRules>,
}

impl<'a> ImportedGroup<'a> {
    /// Returns the first key server, whose configuration provides the group's policy.
    fn first_key_server(&self) -> (&'a Device, &'a GdoiGroupBlock, &'a ServerLocalBlock) {
        self.servers[0]
    }
}

pub(super) fn build_custom_resources(devices: &[Device], notes: &mut ImportNotes) -> Vec<YamlNode> {
    let plans = collect_imported_groups(devices, notes);
    let mut objects = Vec::new();
    let mut associations = Vec::new();
    let mut names = NameAllocator::default();
    for plan in &plans {
        objects.push(group::build_group(plan, devices, notes));
        associations.extend(association::build_associations(plan, &mut names, notes));
    }
    objects.append(&mut associations);
    let mut names = NameAllocator::default();
    for device in devices {
        objects.extend(member::build_members(device, &plans, &mut names, notes));
    }
    objects
}

/// Collects the groups that the key server configurations define. Definitions with the same IOS
/// group identity are merged.
fn collect_imported_groups<'a>(
    devices: &'a [Device],
    notes: &mut ImportNotes,
) -> Vec<ImportedGroup<'a>> {
    let mut plans: Vec<ImportedGroup<'a>> = Vec::new();
    let mut names = NameAllocator::default();
    for device in devices {
        for group in &device.groups {
            let Some(server) = &group.server else {
                continue;
            };
            let Some(identity) = group.identity else {
                let message =
                    format!("group `{}` has no `identity`; it is not imported", group.name);
                notes.add(device.source, group.line, Severity::Lost, message);
                continue;
            };
            match plans.iter_mut().find(|plan| plan.identity == identity) {
                Some(plan) => {
                    let message = format!(
                        "group `{}`: another key server of `{}`; the policy is taken from the first key server",
                        group.name, plan.name
                    );
                    notes.add(device.source, group.line, Severity::Hint, message);
                    plan.servers.push((device, group, server));
                }
                None => plans.push(ImportedGroup {
                    name: names.allocate(&group.name, 49),
                    identity,
                    servers: vec![(device, group, server)],
                    addresses: Vec::new(),
                    split: None,
                }),
            }
        }
    }
    for plan in &mut plans {
        plan.addresses = group::key_server_addresses(plan, notes);
    }
    plans
}

/// Validates the generated resources as the operator would. Returns the errors and warnings as
/// messages for the user.
pub(super) fn validate_output(import: &ImportOutput) -> Vec<ImportNote> {
    let note = |severity, message: String| ImportNote {
        source: "result".to_owned(),
        line: 0,
        severity,
        message,
    };
    if import.is_empty() {
        return Vec::new();
    }
    let manifests = match crds::load("result", &import.to_yaml()) {
        Ok(manifests) => manifests,
        Err(errors) => return vec![note(Severity::Lost, errors.to_string())],
    };
    let validation = namespace::validate_resources(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    let mut notes: Vec<ImportNote> = validation
        .rejections()
        // Ignore references to a missing group, because the user may import that group's key server
        // configuration separately.
        .filter(|rejection| rejection.reason != RejectionReason::GroupNotFound)
        .map(|rejection| note(Severity::Lost, format!("the operator would reject {rejection}")))
        .collect();
    for result in &validation.groups {
        let Ok(validated) = &result.outcome else {
            continue;
        };
        for (name, warning) in &validated.warnings {
            let message = format!("SecurityAssociation `{name}`: {warning}");
            notes.push(note(Severity::Hint, message));
        }
        if let Err(error) = policy::build(validated) {
            notes.push(note(Severity::Lost, error.to_string()));
        }
    }
    notes
}
