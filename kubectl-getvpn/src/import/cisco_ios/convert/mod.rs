//! Converts parsed IOS devices to getvpn resources.

mod access;
mod association;
mod bypass;
mod group;
mod member;
mod name;
mod partition;
mod registration;
pub(super) mod routers;
mod rules;
mod timing;

use std::net::IpAddr;

use operator_core::group::Reason;
use operator_core::{namespace, policy};

use super::Import;
use super::device::{Device, Group, GroupIdentity, Server};
use super::note::{Note, Notes, Weight};
use crate::import::yaml::Node;
use name::Names;

/// The conversion plan for a group with at least one key server configuration in the input.
struct Plan<'a> {
    /// Name of the GetVpnGroup.
    name: String,
    identity: GroupIdentity,
    /// The configurations of the group's key servers. The first entry provides the policy.
    servers: Vec<(&'a Device, &'a Group, &'a Server)>,
    /// Key server addresses by ordinal; `None` if unknown.
    addresses: Vec<Option<IpAddr>>,
    /// The group's ACLs in a form that GDOI can express. Set only if routers will join the group.
    split: Option<routers::Split>,
}

impl<'a> Plan<'a> {
    /// Returns the first key server, whose configuration provides the group's policy.
    fn first(&self) -> (&'a Device, &'a Group, &'a Server) {
        // A plan is always created with one key server, so the index is valid.
        self.servers[0]
    }
}

pub(super) fn objects(devices: &[Device], notes: &mut Notes) -> Vec<Node> {
    let plans = plans(devices, notes);
    let mut objects = Vec::new();
    let mut associations = Vec::new();
    let mut names = Names::default();
    for plan in &plans {
        objects.push(group::node(plan, devices, notes));
        associations.extend(association::nodes(plan, &mut names, notes));
    }
    objects.append(&mut associations);
    let mut names = Names::default();
    for device in devices {
        objects.extend(member::nodes(device, &plans, &mut names, notes));
    }
    objects
}

/// Builds one plan per group identity, collecting all of that group's key servers.
fn plans<'a>(devices: &'a [Device], notes: &mut Notes) -> Vec<Plan<'a>> {
    let mut plans: Vec<Plan<'a>> = Vec::new();
    let mut names = Names::default();
    for device in devices {
        for group in &device.groups {
            let Some(server) = &group.server else {
                continue;
            };
            let Some(identity) = group.identity else {
                let message = format!(
                    "group `{}` has no `identity`; it is not imported",
                    group.name
                );
                notes.add(device.source, group.line, Weight::Lost, message);
                continue;
            };
            match plans.iter_mut().find(|plan| plan.identity == identity) {
                Some(plan) => {
                    let message = format!(
                        "group `{}`: another key server of `{}`; the policy is taken from the first key server",
                        group.name, plan.name
                    );
                    notes.add(device.source, group.line, Weight::Hint, message);
                    plan.servers.push((device, group, server));
                }
                None => plans.push(Plan {
                    name: names.unique(&group.name, 49),
                    identity,
                    servers: vec![(device, group, server)],
                    addresses: Vec::new(),
                    split: None,
                }),
            }
        }
    }
    for plan in &mut plans {
        plan.addresses = group::addresses(plan, notes);
    }
    plans
}

/// Runs the operator's validation on the generated resources, and returns its rejections and
/// warnings as notes.
pub(super) fn judged(import: &Import) -> Vec<Note> {
    let note = |weight, message: String| Note {
        source: "result".to_owned(),
        line: 0,
        weight,
        message,
    };
    if import.is_empty() {
        return Vec::new();
    }
    let manifests = match crds::load("result", &import.yaml()) {
        Ok(manifests) => manifests,
        Err(errors) => return vec![note(Weight::Lost, errors.to_string())],
    };
    let judgement = namespace::validate(
        &manifests.groups,
        &manifests.security_associations,
        &manifests.members,
    );
    let mut notes: Vec<Note> = judgement
        .rejections()
        // A missing group is not an error, because its key server configuration may be imported
        // separately.
        .filter(|rejection| rejection.reason != Reason::GroupNotFound)
        .map(|rejection| {
            note(
                Weight::Lost,
                format!("the operator would reject {rejection}"),
            )
        })
        .collect();
    for judged in &judgement.groups {
        let Ok(validated) = &judged.outcome else {
            continue;
        };
        for (name, warning) in &validated.warnings {
            let message = format!("SecurityAssociation `{name}`: {warning}");
            notes.push(note(Weight::Hint, message));
        }
        if let Err(error) = policy::build(validated) {
            notes.push(note(Weight::Lost, error.to_string()));
        }
    }
    notes
}
