//! The command `link add`. It is safe to rerun.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use crds::Kind;
use crds::v1alpha1::{GetVpnGroup, LinkEncryption, LinkStatus};
use kube::ResourceExt;
use operator_core::link::{
    self, REASON_ESTABLISHED, REASON_MEMBERS_UNFIT, REASON_REBUILT, REASON_REFUSED,
    REASON_UNREACHABLE, REASON_UNROUTED, REASON_WOULD_CUT,
};
use operator_core::pods::namespace_protection::export_for_git;
use runtime::clock;
use serde_json::json;

use super::declaration::{Declaration, prepare};
use super::{describe_ends, find_status, print_warnings, remove_annotations, set_link};
use crate::cli::{AddLinkArgs, ClusterArguments, OutputFormat};
use crate::cluster::table::render_structured;
use crate::command::cluster::protect::progress::wait_until_or_advise;
use crate::command::{CommandError, exit_code_for_checks};

/// Time for which an obstacle must last, because each operator sees the other's changes late.
const OBSTACLE_DURATION: Duration = Duration::from_secs(5);
/// The reasons with which a link that has not started is withdrawn.
const REFUSALS: [&str; 5] =
    [REASON_REFUSED, REASON_REBUILT, REASON_UNREACHABLE, REASON_UNROUTED, REASON_MEMBERS_UNFIT];

pub(super) async fn run(
    arguments: &ClusterArguments,
    args: &AddLinkArgs,
) -> Result<ExitCode, CommandError> {
    let deadline = clock::now() + args.pair.timeout;
    let pair = prepare(arguments, args).await;
    let pair = pair.map_err(CommandError::into_refusal)?;
    if args.dry_run {
        print_groups(&pair, arguments.output)?;
        return Ok(ExitCode::SUCCESS);
    }
    for declaration in &pair {
        declaration.end.check_permissions("link add").await?;
        let tried = declaration.write(&declaration.end.dry_run()).await;
        tried.map_err(CommandError::into_refusal)?;
    }
    for declaration in &pair {
        declaration.write(&declaration.end).await?;
    }
    if !wait_until_established(&pair, args.cut_flows, deadline).await? {
        return Ok(exit_code_for_checks(false));
    }
    for declaration in &pair {
        declaration.require_encryption().await?;
    }
    try_println!(
        "The members of {} and {} now encrypt what they send to each other's pod addresses and to shared Services. Calls through node ports and load balancers are not encrypted.",
        pair[0].site.name,
        pair[1].site.name
    );
    Ok(ExitCode::SUCCESS)
}

impl Declaration {
    async fn require_encryption(&self) -> Result<(), CommandError> {
        let require = |group: &mut GetVpnGroup| {
            remove_annotations(group);
            for link in group.spec.links.iter_mut().filter(|link| link.name == self.link.name) {
                link.encryption = LinkEncryption::Required;
            }
        };
        let written = self.end.write(require).await?;
        let mut links = written.iter().flat_map(|group| &group.spec.links);
        if links
            .any(|link| link.name == self.link.name && link.encryption != LinkEncryption::Required)
        {
            runtime::print_error!(
                "note: {}: its CRDs cannot require encryption after a rebuild; upgrade getvpn there, and repeat this command",
                self.end.context
            );
        }
        Ok(())
    }

    /// Lets the link leave the step at which it waits.
    async fn cut_flows(&self, link: &LinkStatus) -> Result<(), CommandError> {
        let flows = crds::text::to_single_line(&link.message);
        let flows = flows.split(". ").next().unwrap_or_default();
        try_println!("{}: {flows}; proceeding", link.site.name);
        let consent = |group: &mut GetVpnGroup| {
            let key = link::CUT_FLOWS_ANNOTATION.to_owned();
            group.annotations_mut().insert(key, link::build_cut_consent(link));
        };
        self.end.write(consent).await?;
        Ok(())
    }
}

async fn withdraw(declarations: &[Declaration]) -> Result<(), CommandError> {
    for declaration in declarations {
        let name = &declaration.link.name;
        let restore = |group: &mut GetVpnGroup| set_link(group, name, declaration.previous());
        declaration.end.write(restore).await?;
    }
    Ok(())
}

fn print_groups(pair: &[Declaration; 2], output: OutputFormat) -> Result<(), CommandError> {
    let manifests = pair.each_ref().map(|Declaration { end, site, link }| {
        let mut group = end.group.clone();
        set_link(&mut group, &link.name, Some((site, link)));
        export_for_git(Kind::GetVpnGroup, &json!(group))
    });
    if pair[0].link.encryption != LinkEncryption::Required {
        runtime::print_error!(
            "note: once the link is established, repeat this command and commit its output again. It then has `encryption: Required`, without which a rebuilt cluster sends plaintext"
        );
    }
    if output.is_structured() && output != OutputFormat::Yaml {
        try_print!("{}", render_structured(output, &manifests));
        return Ok(());
    }
    for (declaration, manifest) in pair.iter().zip(&manifests) {
        let context = crds::text::to_single_line(&declaration.end.context);
        let yaml = render_structured(OutputFormat::Yaml, manifest);
        try_print!("---\n# For the cluster {context}\n{yaml}");
    }
    Ok(())
}

/// Returns `false` after it has printed why the link does not proceed.
async fn wait_until_established(
    pair: &[Declaration; 2],
    cuts_flows: bool,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let subject = format!("link {}-{}", pair[0].site.name, pair[1].site.name);
    let mut blocked_since = None;
    let check = async || {
        let groups: [GetVpnGroup; 2] =
            [pair[0].end.read_group().await?, pair[1].end.read_group().await?];
        let mut links = Vec::new();
        for (declaration, group) in pair.iter().zip(&groups) {
            let context = &declaration.end.context;
            match find_status(group, &declaration.link.name) {
                Ok(Some(link)) => {
                    let waits = link.reason == REASON_WOULD_CUT;
                    if cuts_flows && waits && !link::has_cut_consent(group, link) {
                        declaration.cut_flows(link).await?;
                        blocked_since = None;
                    }
                    links.push(link);
                }
                Ok(None) => {
                    return Ok(Err(format!("the operator of {context} ignores links; upgrade it")));
                }
                Err(state) => return Ok(Err(format!("{state} of {context}"))),
            }
        }
        if links.iter().all(|link| link.reason == REASON_ESTABLISHED) {
            links.into_iter().for_each(print_warnings);
            return Ok(Ok(()));
        }
        let has_started = links.iter().any(|link| link.progress.step.is_some());
        let is_obstacle = |link: &&LinkStatus| {
            if has_started {
                [REASON_WOULD_CUT, REASON_REFUSED].contains(&&*link.reason)
            } else {
                REFUSALS.contains(&&*link.reason)
            }
        };
        let obstacles: Vec<_> = links.iter().copied().filter(is_obstacle).collect();
        if obstacles.is_empty() {
            blocked_since = None;
        } else if *blocked_since.get_or_insert_with(clock::now) + OBSTACLE_DURATION < clock::now() {
            if cuts_flows && obstacles.iter().any(|link| link.reason == REASON_WOULD_CUT) {
                runtime::print_error!(
                    "note: operators before 0.5.0 do not follow --cut-flows; upgrade them, or set `blockedFlows: Cut` for now"
                );
            }
            return Err(stop(pair, &obstacles, has_started).await?);
        }
        Ok(Err(describe_ends(&links)))
    };
    let advice =
        "The operators continue by themselves; `kubectl getvpn link status` shows their progress";
    wait_until_or_advise(&subject, deadline, advice, check).await
}

/// Withdraws a link that no member knows yet, and returns the error to end with.
async fn stop(
    pair: &[Declaration; 2],
    obstacles: &[&LinkStatus],
    has_started: bool,
) -> Result<CommandError, CommandError> {
    let mut message = String::new();
    for link in obstacles {
        let problem = crds::text::to_single_line(&link.message);
        message += &format!("{}: {problem}.\n", link.site.name);
    }
    if has_started {
        message += "The link stays at its step, and proceeds by itself once that is resolved. `kubectl getvpn link remove` ends it.";
    } else {
        withdraw(pair).await?;
        message += "The link was withdrawn, and no traffic has changed.";
    }
    Ok(CommandError::Stopped(message))
}
