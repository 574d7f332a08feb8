//! Starts a lab step by step: files, network, key servers, policy and members.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::status::{GroupStatus, ServerRole, ServerStatus};
use nix::sys::signal::Signal;

use processes::{ProcessRecord, build_netns_command};

use super::admin::LabAdminClient;
use super::control;
use super::down;
use super::error::LabError;
use super::interrupt;
use super::name::LabName;
use super::network::{self, CoreRouterLink};
use super::node_control;
use super::plan::LabPlan;
use super::preflight;
use super::progress::Progress;
use super::provision::Provisioner;
use super::resources::ValidatedManifests;
use super::site_network;
use super::state::{Group, Lab, Node, NodeRole};
use super::wait;

/// Time allowed for the key servers to respond, and to elect a primary.
const KEY_SERVER_STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Total timeout for the key servers to accept a policy. For a new group, they must first generate
/// the key that signs rekey messages.
const POLICY_ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of one attempt to push a policy.
const POLICY_PUSH_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for all members to register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(90);
/// Time allowed for the multicast router to set up its tables.
const MULTICAST_ROUTER_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `lab up`.
#[derive(Debug, Clone)]
pub struct UpOptions {
    /// Manifest files or directories, or `-` for stdin. Without any, the lab runs an example.
    pub files: Vec<PathBuf>,
    /// Name of the lab. Defaults to the name of the first group.
    pub name: Option<LabName>,
    /// Member count for each GroupMember, overriding its annotation.
    pub members: Option<u16>,
    /// Whether to keep a partially created lab for debugging if `lab up` fails.
    pub keep: bool,
}

/// Creates and starts a lab.
///
/// Fails before creating anything if a file is invalid, permissions or binaries are missing, or the
/// name is in use. If a later step fails, the partial lab is removed unless `keep` is set.
pub fn bring_up(options: &UpOptions, progress: &mut Progress) -> Result<Lab, LabError> {
    let resources = match options.files.as_slice() {
        [] => ValidatedManifests::example()?,
        files => ValidatedManifests::load(files)?,
    };
    for note in resources.warning_messages() {
        progress.print_line(&format!("note  {note}"));
    }
    let plan = LabPlan::new(&resources, options.members)?;
    let binaries = preflight::check_host_requirements()?;
    let name = match &options.name {
        Some(name) => name.clone(),
        None => derive_default_lab_name(&plan)?,
    };
    if !super::namespace::list(&name).is_empty() {
        return Err(LabError::AlreadyUp { name: name.to_string() });
    }
    Lab::reserve_name(&name)?;
    let result = provision_and_start(&name, options, &plan, &binaries, progress);
    if result.is_err() {
        progress.fail_step();
        if options.keep {
            progress.print_line(&format!(
                "kept  the partial lab; remove it with `kubectl getvpn lab down --name {name}`"
            ));
        } else {
            down::tear_down(&name)?;
        }
    }
    result
}

fn derive_default_lab_name(plan: &LabPlan) -> Result<LabName, LabError> {
    let group = plan.groups.first().map(|group| group.policy.name.as_str());
    let short: String = group.unwrap_or("lab").chars().take(super::name::MAX_NAME_LEN).collect();
    Ok(short.parse()?)
}

fn provision_and_start(
    name: &LabName,
    options: &UpOptions,
    plan: &LabPlan,
    binaries: &preflight::LabBinaries,
    progress: &mut Progress,
) -> Result<Lab, LabError> {
    progress.begin_step("secrets and certificates");
    let (nodes, groups) = Provisioner::new(name, plan)?.provision_all_nodes(binaries)?;
    let file = options.files.first().cloned().unwrap_or_default();
    let source = match file.to_str() {
        Some("-") => file,
        _ => std::path::absolute(&file).unwrap_or(file),
    };
    let mut lab = Lab::new(name, source, groups, nodes);
    lab.members_wanted = options.members;
    for site in plan.sites.iter().filter(|site| site.has_host) {
        let host = Node::new(name, plan, &site.name, NodeRole::Host, site.addresses);
        lab.hosts.push(host);
    }
    lab.save()?;
    progress.finish_step("");

    progress.begin_step("namespaces");
    let attachments: Vec<CoreRouterLink<'_>> = lab
        .nodes
        .iter()
        .filter(|node| node.behind.is_empty())
        .map(|node| CoreRouterLink { node: &node.name, addresses: node.addresses })
        .collect();
    network::create_lab_network(name, &attachments)?;
    interrupt::fail_if_interrupted()?;
    site_network::create_site_networks(name, &plan.sites)?;
    let namespaces = attachments.len() + plan.sites.len() + 1;
    start_multicast_router(&mut lab, &binaries.plugin)?;
    progress.finish_step(&namespaces.to_string());

    start_nodes_with_role(&mut lab, NodeRole::KeyServer)?;
    let admin = LabAdminClient::new(name)?;
    wait_for_key_servers(&lab, &admin, progress)?;
    for group in &lab.groups {
        wait_for_primary_key_server(&lab, &admin, group, progress)?;
        push_policy(&lab, &admin, group, progress)?;
        wait_for_traffic_keys(&lab, &admin, group, progress)?;
    }
    start_nodes_with_role(&mut lab, NodeRole::Member)?;
    wait_for_members(&lab, progress)?;
    Ok(lab)
}

/// Starts or restarts the multicast router. Does nothing if the lab has more nodes than the
/// kernel's multicast interface limit.
pub(super) fn start_multicast_router(lab: &mut Lab, plugin: &Path) -> Result<(), LabError> {
    let interfaces = lab.core_router_interface_names();
    if interfaces.len() > super::multicast_router::MAX_INTERFACES {
        return Ok(());
    }
    let directory = lab.name.directory();
    let ready = directory.join("multicast-router.ready");
    if let Some(previous) = lab.multicast_router.take() {
        previous.send_signal(Signal::SIGKILL)?;
        previous.wait_for_exit(MULTICAST_ROUTER_TIMEOUT)?;
        std::fs::remove_file(&ready).map_err(LabError::wrap_file_error("remove", &ready))?;
    }
    let log = directory.join("multicast-router.log");
    let core = lab.name.core_router_netns_name();
    let mut router = build_netns_command(&core, plugin);
    router.args(["lab", "multicast-router", "--ready"]).arg(&ready).args(interfaces);
    let process = ProcessRecord::start(&router, &log)?;
    lab.multicast_router = Some(process);
    lab.save()?;
    wait::until("the multicast router", MULTICAST_ROUTER_TIMEOUT, || {
        if ready.exists() {
            return Ok(Ok(()));
        }
        if process.is_alive() {
            return Ok(Err("it is starting".to_owned()));
        }
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        Err(LabError::ProcessExited {
            node: "the multicast router".to_owned(),
            waiting_for: "it was starting".to_owned(),
            log: log.clone(),
            tail: text,
        })
    })
}

fn start_nodes_with_role(lab: &mut Lab, role: NodeRole) -> Result<(), LabError> {
    let matching = lab.nodes.iter_mut().filter(|node| node.role == role);
    for node in matching {
        node_control::start(node)?;
    }
    lab.save()
}

/// Polls the nodes until the `ready` callback succeeds for all of them.
///
/// Three labels customize the output. `waiting_for` appears in the timeout error. `activity`
/// appears in the error if a node exits. `count_suffix` ends the progress line, as in
/// `2/3 registered`.
fn wait_for_nodes(
    all: &[&Node],
    [waiting_for, activity, count_suffix]: [&str; 3],
    timeout: Duration,
    progress: &mut Progress,
    ready: impl Fn(&Node) -> Result<(), String>,
) -> Result<(), LabError> {
    let mut waiting = all.to_vec();
    let count = |waiting: usize| format!("{}/{}{count_suffix}", all.len() - waiting, all.len());
    wait::until(waiting_for, timeout, || {
        wait::ensure_running(all.iter().copied(), activity)?;
        let mut last = None;
        waiting.retain(|node| ready(node).map_err(|reason| last = Some(reason)).is_err());
        progress.update_step_text(&count(waiting.len()));
        Ok(last.map_or(Ok(()), Err))
    })?;
    progress.finish_step(&count(0));
    Ok(())
}

fn wait_for_key_servers(
    lab: &Lab,
    admin: &LabAdminClient,
    progress: &mut Progress,
) -> Result<(), LabError> {
    progress.begin_step("key servers");
    let all: Vec<&Node> = lab.key_servers().collect();
    let labels = ["the key servers to respond", "the key servers were starting", ""];
    wait_for_nodes(&all, labels, KEY_SERVER_STARTUP_TIMEOUT, progress, |node| {
        admin.fetch_status(node).map(drop).map_err(|it| it.to_string())
    })
}

fn wait_for_primary_key_server(
    lab: &Lab,
    admin: &LabAdminClient,
    group: &Group,
    progress: &mut Progress,
) -> Result<(), LabError> {
    progress.begin_step("primary");
    let servers: Vec<_> = lab.key_servers_of(&group.policy.name).collect();
    let primary: ServerStatus = wait::until("a primary", KEY_SERVER_STARTUP_TIMEOUT, || {
        wait::ensure_running(servers.iter().copied(), "a primary was being elected")?;
        let mut roles = Vec::new();
        for server in &servers {
            match admin.fetch_status(server) {
                Ok(status) if status.role == ServerRole::Primary => {
                    return Ok(Ok(status));
                }
                Ok(status) => roles.push(format!("{} is {:?}", server.name, status.role)),
                Err(error) => roles.push(error.to_string()),
            }
        }
        Ok(Err(roles.join(", ")))
    })?;
    progress.finish_step(&format!("{} in term {}", primary.name, primary.term));
    if servers.len() == 2 {
        progress.print_line(&format!(
            "note  with two key servers only one votes: if {} fails, no new keys are generated and traffic stops when the last key expires; `replicas: 3` tolerates the loss of any one key server",
            primary.name
        ));
    }
    Ok(())
}

pub(super) fn push_policy(
    lab: &Lab,
    admin: &LabAdminClient,
    group: &Group,
    progress: &mut Progress,
) -> Result<GroupStatus, LabError> {
    let policy = &group.policy;
    progress.begin_step(&format!("policy of {}", policy.name));
    let servers: Vec<_> = lab.key_servers_of(&group.policy.name).collect();
    let accepted = wait::until("the policy to be accepted", POLICY_ACCEPTANCE_TIMEOUT, || {
        wait::ensure_running(servers.iter().copied(), "the policy was being committed")?;
        let pushed =
            admin.try_send_request(&servers, POLICY_PUSH_ATTEMPT_TIMEOUT, async |client| {
                client.put_group(policy).await
            })?;
        match pushed {
            Ok(status) => Ok(Ok(status)),
            Err(error) if is_permanent_error(&error) => Err(LabError::Admin {
                node: group.key_servers.join(", "),
                message: runtime::format_error_chain(&error),
            }),
            Err(error) => Ok(Err(runtime::format_error_chain(&error))),
        }
    })?;
    progress.finish_step(&format!("accepted, revision {}", accepted.policy_revision));
    Ok(accepted)
}

/// Waits for the group's first traffic keys. Members that register earlier would be rejected and
/// have to retry.
fn wait_for_traffic_keys(
    lab: &Lab,
    admin: &LabAdminClient,
    group: &Group,
    progress: &mut Progress,
) -> Result<(), LabError> {
    let name = &group.policy.name;
    progress.begin_step(&format!("keys of {name}"));
    let servers: Vec<_> = lab.key_servers_of(&group.policy.name).collect();
    let keys = wait::until("the first keys", POLICY_ACCEPTANCE_TIMEOUT, || {
        wait::ensure_running(servers.iter().copied(), "the keys were being generated")?;
        let status =
            admin.try_send_request(&servers, POLICY_PUSH_ATTEMPT_TIMEOUT, async |client| {
                client.group(name).await
            })?;
        Ok(match status {
            Ok(status) if status.traffic_keys.is_empty() => {
                Err("the group has no traffic keys yet".to_owned())
            }
            Ok(status) => Ok(status.traffic_keys.len()),
            Err(error) => Err(runtime::format_error_chain(&error)),
        })
    })?;
    progress.finish_step(&format!("generated: {keys} traffic keys"));
    Ok(())
}

/// Returns whether retrying the request cannot succeed.
fn is_permanent_error(error: &ClientError) -> bool {
    let ClientError::Refused { body, .. } = error else {
        return matches!(error, ClientError::Answer { .. });
    };
    !matches!(
        body.code,
        ErrorCode::NotPrimary | ErrorCode::NoQuorum | ErrorCode::Superseded | ErrorCode::Unknown
    )
}

fn wait_for_members(lab: &Lab, progress: &mut Progress) -> Result<(), LabError> {
    progress.begin_step("members");
    let all: Vec<&Node> = lab.members().collect();
    let labels = ["the members to register", "the members were registering", " registered"];
    wait_for_nodes(&all, labels, REGISTRATION_TIMEOUT, progress, |node| {
        control::check_ready(node).map_err(|reason| format!("{}: {reason}", node.name))
    })
}
