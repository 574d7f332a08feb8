//! Applies changed manifests to a running lab.
//!
//! New policies go to the key servers, which distribute them to the members. A member is restarted
//! if its configuration file changes. New members can be added. The existing nodes, credentials and
//! network topology are fixed.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crds::member_config::MemberConfig;

use super::admin::LabAdminClient;
use super::control;
use super::error::LabError;
use super::network::{self, CoreRouterLink};
use super::node_control;
use super::plan::{LabPlan, MemberPlan};
use super::preflight;
use super::progress::Progress;
use super::provision::{Provisioner, to_yaml};
use super::resources::ValidatedManifests;
use super::state::{Lab, Node, write_owner_only_file};
use super::up::{push_policy, start_multicast_router};
use super::wait;

/// Time allowed for members to receive a new policy or to become ready after a restart.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Applies the manifests in `files` and waits until every member has the new policy.
///
/// Changes nothing if a manifest is invalid or would require recreating the lab. Any later error
/// names the step that failed.
pub fn apply(
    lab: &mut Lab,
    files: &[PathBuf],
    members: Option<u16>,
    progress: &mut Progress,
) -> Result<(), LabError> {
    let resources = ValidatedManifests::load(files)?;
    for note in resources.warning_messages() {
        progress.print_line(&format!("note  {note}"));
    }
    let members = members.or(lab.members_wanted);
    let plan = LabPlan::new(&resources, members)?;
    check_topology_unchanged(lab, &plan)?;
    let binaries = preflight::check_host_requirements()?;
    let name = lab.name.clone();
    let provisioner = Provisioner::from_running_lab(&name, &plan)?;
    let (existing, new): (Vec<&MemberPlan>, Vec<&MemberPlan>) =
        plan.members.iter().partition(|planned| lab.node(&planned.name).is_ok());
    let mut changed = Vec::new();
    for planned in &existing {
        let node = lab.node(&planned.name)?;
        let desired = provisioner.build_member_config(planned)?;
        let existing = fs::read_to_string(&node.configuration)
            .map_err(LabError::wrap_file_error("read", &node.configuration))?;
        // Compare parsed configurations instead of YAML text. An older getvpn release may have
        // formatted the same settings differently.
        let existing = serde_saphyr::from_str::<MemberConfig>(&existing).ok();
        if existing.as_ref() != Some(&desired) {
            check_credentials_unchanged(node, existing.as_ref(), &desired)?;
            let text = to_yaml(&node.configuration, &desired)?;
            changed.push((planned.name.clone(), text));
        }
    }

    let admin = LabAdminClient::new(&name)?;
    let groups = provisioner.build_group_records();
    let mut revisions = Vec::new();
    for group in &groups {
        let accepted = push_policy(lab, &admin, group, progress)?;
        revisions.push((accepted.group_id, accepted.policy_revision));
    }
    lab.groups = groups;
    lab.members_wanted = members;
    for planned in &existing {
        lab.node_mut(&planned.name)?.bypass = provisioner.build_bypass_rules(planned);
    }
    lab.save()?;
    for planned in new {
        progress.begin_step(&planned.name);
        lab.nodes.push(provisioner.provision_member(planned, &binaries)?);
        lab.save()?;
        let node = planned.name.as_str();
        let addresses = planned.addresses;
        network::attach_node(&name, &CoreRouterLink { node, addresses })?;
        start_multicast_router(lab, &binaries.plugin)?;
        node_control::start(lab.node_mut(&planned.name)?)?;
        lab.save()?;
        node_control::wait_ready(lab, &planned.name, APPLY_TIMEOUT)?;
        progress.finish_step("added");
    }
    if !changed.is_empty() {
        progress.begin_step("members with a changed configuration");
        for (member, text) in &changed {
            write_owner_only_file(&lab.node(member)?.configuration, text.as_bytes())?;
            node_control::kill(lab, member, false)?;
            node_control::start(lab.node_mut(member)?)?;
            lab.save()?;
            node_control::wait_ready(lab, member, APPLY_TIMEOUT)?;
        }
        let names: Vec<&str> = changed.iter().map(|(member, _)| member.as_str()).collect();
        progress.finish_step(&format!("restarted: {}", names.join(", ")));
    }
    progress.begin_step("members");
    wait::until("the members to have the new policy", APPLY_TIMEOUT, || {
        let outdated = lab
            .members()
            .find(|node| node.is_running() && !has_expected_policy_revisions(node, &revisions));
        Ok(match outdated {
            Some(node) => Err(format!(
                "{} still has a different policy revision; check that it can reach the key servers, or run `lab heal`",
                node.name
            )),
            None => Ok(()),
        })
    })?;
    progress.finish_step("have the policy");
    Ok(())
}

/// Returns whether a member has the expected policy revision in all of its registered groups.
fn has_expected_policy_revisions(node: &Node, revisions: &[(u32, u64)]) -> bool {
    let Ok(status) = control::fetch_status(node) else {
        return false;
    };
    let groups = status["groups"].as_array().cloned().unwrap_or_default();
    groups.iter().all(|group| {
        let desired = revisions.iter().find(|(number, _)| group["groupID"] == *number);
        group["registered"] == false
            || desired.is_none_or(|(_, revision)| group["policyRevision"] == *revision)
    })
}

/// Checks that the new topology can be applied to the running lab. Key servers, groups and network
/// links must not change. Members must not be removed.
fn check_topology_unchanged(lab: &Lab, plan: &LabPlan) -> Result<(), LabError> {
    let reject = |reason: String| {
        Err(LabError::Usage(format!(
            "cannot apply the manifests to the running lab: {reason}: remove the lab with `kubectl getvpn lab down --name {}` and start it again",
            lab.name
        )))
    };
    let key_servers = plan.key_servers().map(|it| (&it.name, it.addresses, it.priority));
    let members = plan.members.iter().map(|it| (&it.name, it.addresses, 0));
    let planned: Vec<_> = key_servers.chain(members).collect();
    for (name, _, priority) in &planned {
        // A running lab can gain only members that connect directly to its core router. Reject a
        // new key server (`priority > 0`) or a new node behind a gateway.
        if lab.node(name).is_err()
            && (*priority > 0 || !plan.gateway_names_for_node(name).is_empty())
        {
            return reject(format!("{name} is new"));
        }
    }
    for node in &lab.nodes {
        let name = &node.name;
        let existing = (name, node.addresses, node.priority.unwrap_or(0));
        if !planned.contains(&existing) || plan.gateway_names_for_node(name) != node.behind {
            return reject(format!(
                "{name} was removed, or its address, gateway or priority changed"
            ));
        }
    }
    let hosts = plan.sites.iter().filter(|site| site.has_host);
    let hosts = hosts.map(|it| (&it.name, it.addresses, plan.gateway_names_for_node(&it.name)));
    let existing = lab.hosts.iter();
    if hosts.ne(existing.map(|it| (&it.name, it.addresses, it.behind.clone()))) {
        return reject("the sites behind members changed".to_owned());
    }
    let groups = plan.groups.iter().map(|group| &group.policy.name);
    if groups.ne(lab.groups.iter().map(|group| &group.policy.name)) {
        return reject("the list of groups changed".to_owned());
    }
    Ok(())
}

/// Fails if a member's identity or authentication method has changed. A running lab cannot reissue
/// a member's credentials.
fn check_credentials_unchanged(
    node: &Node,
    existing: Option<&MemberConfig>,
    desired: &MemberConfig,
) -> Result<(), LabError> {
    let credentials = |config: &MemberConfig| {
        let first = config.groups.first();
        let authentication = first.map(|group| group.authentication.clone());
        (config.identity.clone(), authentication)
    };
    if existing.map(credentials) == Some(credentials(desired)) {
        return Ok(());
    }
    Err(LabError::Usage(format!(
        "cannot change the identity or authentication method of {}: remove the lab and start it again",
        node.name
    )))
}
