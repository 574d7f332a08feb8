//! Implementation of the `lab` subcommands.

mod capture;
mod demo;
mod membership;
mod output;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command as Program, ExitCode};
use std::time::Duration;

use crds::admin::request::{RekeyAccepted, RekeyRequest};
use operator_core::objects::list_utils::counted;

use capture::capture_packets;
use membership::{evict_member, readmit_member};

use super::exit_code_for_checks;
use super::rekey_progress::{POLL_INTERVAL, RekeyProgress};
use crate::cli::{LabCommand, LabSelector, OutputFormat};
use testbed::admin::LabAdminClient;
use testbed::apply::apply;
use testbed::error::LabError;
use testbed::name::LabName;
use testbed::network::PartitionScope;
use testbed::progress::Progress;
use testbed::state::{Lab, Node};
use testbed::up::{UpOptions, bring_up};
use testbed::{
    down, interrupt, multicast_router, namespace, network, node_control, ping, preflight,
    user_namespace,
};

pub(super) fn run(command: LabCommand, output: OutputFormat) -> Result<ExitCode, LabError> {
    let result = dispatch(command, output);
    user_namespace::destroy_if_unused();
    result
}

fn dispatch(command: LabCommand, output: OutputFormat) -> Result<ExitCode, LabError> {
    match command {
        LabCommand::Demo { file } => demo::run(file),
        LabCommand::Up { file, members, name, keep } => {
            let name = name.map(|name| name.parse::<LabName>()).transpose()?;
            // Become root now, while the process is still single-threaded. Ignore a failure here,
            // because `bring_up` reports it after validating the input files.
            let _ = preflight::become_root();
            let mut progress = Progress::with_stderr_output();
            interrupt::install_signal_handlers()?;
            let options = UpOptions { files: file, name, members, keep };
            let lab = bring_up(&options, &mut progress)?;
            progress.print_line(&format!(
                "lab `{}` is up after {:.1} s: {}, {}",
                lab.name,
                progress.elapsed().as_secs_f64(),
                counted(lab.key_servers().count(), "key server", "key servers"),
                counted(lab.members().count(), "member", "members")
            ));
            progress
                .print_line(&format!("next: kubectl getvpn lab ping --all --name {}", lab.name));
            Ok(ExitCode::SUCCESS)
        }
        LabCommand::Apply { which: selector, file, members } => {
            apply(
                &mut load_selected_lab(&selector)?,
                &file,
                members,
                &mut Progress::with_stderr_output(),
            )?;
            Ok(ExitCode::SUCCESS)
        }
        LabCommand::Status { which: selector } => {
            output::print_status(&load_selected_lab(&selector)?, output)?;
            Ok(ExitCode::SUCCESS)
        }
        LabCommand::Ping { which: selector, nodes, all: _, ipv6, wait } => {
            ping(&load_selected_lab(&selector)?, &nodes, ipv6, wait)
        }
        LabCommand::Exec { which: selector, node, program } => {
            exec(&load_selected_lab(&selector)?, &node, &program)
        }
        LabCommand::Capture { which: selector, write, seconds, count } => {
            let limits = (Duration::from_secs(seconds), count.unwrap_or(u64::MAX));
            capture_packets(&load_selected_lab(&selector)?, write.as_deref(), limits, output)
        }
        LabCommand::Kill { which: selector, node, gracefully } => {
            let lab = load_selected_lab(&selector)?;
            let node = if node == "primary" { fetch_primary_key_server_name(&lab)? } else { node };
            node_control::kill(&lab, &node, !gracefully)?;
            try_println!("{node} is gone");
            Ok(ExitCode::SUCCESS)
        }
        LabCommand::Partition { which: selector, node, from } => {
            create_network_partition(&load_selected_lab(&selector)?, &node, from.as_deref())
        }
        LabCommand::Heal { which: selector, node, all: _ } => {
            let mut lab = load_selected_lab(&selector)?;
            match node {
                Some(node) => node_control::recover_node(&mut lab, &node)?,
                None => node_control::recover_all_nodes(&mut lab)?,
            }
            let lost = node_control::find_groups_unknown_to_primary(&lab)?;
            if lost.is_empty() {
                try_println!("healed");
                return Ok(ExitCode::SUCCESS);
            }
            let remedy = if lab.source == Path::new("") {
                "`kubectl getvpn lab down` and `lab up`".to_owned()
            } else {
                format!(
                    "`kubectl getvpn lab apply -f {}`",
                    runtime::standard_output::shell_quote(&lab.source)
                )
            };
            try_println!(
                "the nodes are running, but the key servers have lost their data for {}. Recreate it with {remedy}",
                lost.join(", ")
            );
            Ok(exit_code_for_checks(false))
        }
        LabCommand::Rekey { which: selector, group, replace } => {
            rekey_group(&load_selected_lab(&selector)?, group, replace)
        }
        LabCommand::Evict { which: selector, member } => {
            evict_member(&load_selected_lab(&selector)?, &member)
        }
        LabCommand::Admit { which: selector, member } => {
            readmit_member(&load_selected_lab(&selector)?, &member)
        }
        LabCommand::Logs { which: selector, node, tail, follow } => {
            let lab = load_selected_lab(&selector)?;
            let node = lab.node(&node)?;
            if follow {
                return Err(follow_log(&node.log, tail));
            }
            try_print!("{}", node.log_tail(tail));
            Ok(ExitCode::SUCCESS)
        }
        LabCommand::Down { which: selector, all } => tear_down_labs(&selector, all),
        LabCommand::MulticastRouter { ready, interfaces } => {
            multicast_router::run(&interfaces, &ready)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Loads the test lab named by `--name`. Without that flag, loads the only running lab.
fn load_selected_lab(selector: &LabSelector) -> Result<Lab, LabError> {
    preflight::become_root()?;
    if let Some(name) = &selector.name {
        return Lab::load(&name.parse()?);
    }
    let no_lab_hint =
        format!("{}: start one with `kubectl getvpn lab up -f FILE`", describe_missing_lab());
    let name = require_at_most_one_lab(Lab::list_names(), "--name")?;
    Lab::load(&name.ok_or(LabError::Usage(no_lab_hint))?)
}

fn describe_missing_lab() -> &'static str {
    if user_namespace::is_in_lab_user_namespace() {
        "no lab is up for this user (a lab that root started needs `sudo`)"
    } else {
        "no lab is up"
    }
}

/// Returns the only lab in `labs`, or `None` if there is none. Fails if there are several.
/// `options` names the command-line flags that the error message suggests.
fn require_at_most_one_lab(
    mut labs: Vec<LabName>,
    options: &str,
) -> Result<Option<LabName>, LabError> {
    if labs.len() < 2 {
        return Ok(labs.pop());
    }
    let names = labs.iter().map(LabName::as_str).collect::<Vec<_>>().join(", ");
    let message = format!("several labs are up ({names}): choose one with {options}");
    Err(LabError::Usage(message))
}

fn fetch_primary_key_server_name(lab: &Lab) -> Result<String, LabError> {
    let group = lab.groups.first().map_or("", |it| &it.policy.name);
    node_control::fetch_primary_status(lab, group)?.map(|status| status.name).ok_or_else(|| {
        LabError::Usage(
            "there is currently no primary key server; check `kubectl getvpn lab status`"
                .to_owned(),
        )
    })
}

fn tear_down_labs(selector: &LabSelector, all: bool) -> Result<ExitCode, LabError> {
    preflight::become_root()?;
    let names = match (&selector.name, all) {
        (Some(name), _) => vec![name.parse()?],
        (None, true) => down::list_existing_labs(),
        (None, false) => {
            Vec::from_iter(require_at_most_one_lab(down::list_existing_labs(), "--name, or --all")?)
        }
    };
    if names.is_empty() && !all {
        try_println!("{}", describe_missing_lab());
    }
    for name in names {
        let existed = down::tear_down(&name)?;
        let state = if existed { "is gone" } else { "was not up" };
        try_println!("lab `{name}` {state}");
    }
    Ok(ExitCode::SUCCESS)
}

fn ping(lab: &Lab, nodes: &[String], ipv6: bool, wait: u32) -> Result<ExitCode, LabError> {
    let pairs: Vec<(&Node, &Node)> = match nodes {
        [from, to] => vec![(lab.find_node_or_lan_host(from)?, lab.find_node_or_lan_host(to)?)],
        // Ping all pairs if no nodes are given. clap ensures that `--all` is set in this case.
        _ => ping::list_full_mesh_pairs(lab),
    };
    let unanswered = ping::find_unreachable_pairs(&pairs, ipv6, wait)?;
    try_println!("{} of {} pings answered", pairs.len() - unanswered.len(), pairs.len());
    for (from, to) in &unanswered {
        try_println!("  no answer: {} -> {}", from.name, to.name);
    }
    Ok(exit_code_for_checks(unanswered.is_empty()))
}

fn exec(lab: &Lab, node: &str, program: &[String]) -> Result<ExitCode, LabError> {
    let namespace = if node == "core" {
        lab.name.core_router_netns_name()
    } else {
        lab.find_node_or_lan_host(node)?.namespace.clone()
    };
    let Some((name, arguments)) = program.split_first() else {
        return Err(LabError::Usage(
            "`lab exec` needs a command to run; specify it after `--`".to_owned(),
        ));
    };
    let status = namespace::command(&namespace, name)
        .args(arguments)
        .status()
        .map_err(LabError::wrap_file_error("run", Path::new("ip")))?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(1)))
}

fn create_network_partition(
    lab: &Lab,
    node: &str,
    from: Option<&str>,
) -> Result<ExitCode, LabError> {
    let on_core = |name: &str| {
        let node = lab.find_node_or_lan_host(name)?;
        match node.behind.first() {
            None => Ok(node.name.as_str()),
            Some(member) => Err(LabError::Usage(format!(
                "cannot partition a host outside the core network: {name} is behind {member}; partition {member}, or run `kubectl getvpn lab exec {name} -- ip link set eth0 down`"
            ))),
        }
    };
    let node = on_core(node)?;
    let cut = match from {
        Some(other) => PartitionScope::Pair(node, on_core(other)?),
        None => PartitionScope::Node(node),
    };
    network::add_partition(&lab.name, cut)?;
    try_println!(
        "{node} is disconnected from {}; reconnect it with `lab heal {node}`",
        from.unwrap_or("all other nodes")
    );
    Ok(ExitCode::SUCCESS)
}

fn rekey_group(lab: &Lab, group: Option<String>, replace: bool) -> Result<ExitCode, LabError> {
    let group = match (group, lab.groups.as_slice()) {
        (Some(group), _) => group,
        (None, [only]) => only.policy.name.clone(),
        (None, _) => {
            let message = "the lab has several groups: name one";
            return Err(LabError::Usage(message.to_owned()));
        }
    };
    let request = RekeyRequest { replace, ..RekeyRequest::default() };
    let accepted =
        LabAdminClient::new(&lab.name)?.call_primary_key_server(lab, &group, async |client| {
            client.rekey(&group, &request).await
        })?;
    try_println!(
        "rekey of {group} is committed (generation {}); it goes to {}",
        accepted.generation,
        counted(accepted.members, "member", "members")
    );
    wait_for_rekey_acks(lab, &group, accepted)
}

/// Waits for members to acknowledge a rekey, and prints how many did.
fn wait_for_rekey_acks(
    lab: &Lab,
    group: &str,
    accepted: RekeyAccepted,
) -> Result<ExitCode, LabError> {
    let mut delivery =
        LabAdminClient::new(&lab.name)?.call_primary_key_server(lab, group, async |client| {
            RekeyProgress::start_tracking(client, group, &accepted).await
        })?;
    while delivery.is_waiting_for_acks() {
        std::thread::sleep(POLL_INTERVAL);
        if let Some(primary) = node_control::fetch_primary_status(lab, group)? {
            delivery.update_from_status(&primary);
        }
    }
    delivery.print_result()
}

/// Replaces this process with `tail -F`. Returns only if the `exec` fails.
fn follow_log(log: &Path, lines: usize) -> LabError {
    let error = Program::new("tail").args(["-n", &lines.to_string(), "-F"]).arg(log).exec();
    LabError::wrap_file_error("run", Path::new("tail"))(error)
}
