//! The command `link add`. It is safe to rerun.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use crds::Kind;
use crds::pod::TRUST_FILE;
use crds::v1alpha1::{BlockedFlows, Cidr, GetVpnGroup, Link, LinkStatus, Site};
use kube::ResourceExt;
use operator_core::link::validation::{LocalAddresses, check_group, check_link};
use operator_core::link::{
    self, REASON_ESTABLISHED, REASON_MEMBERS_UNFIT, REASON_REFUSED, REASON_UNREACHABLE,
    REASON_UNROUTED, REASON_WOULD_CUT,
};
use operator_core::pods::namespace_protection::export_for_git;
use operator_core::pods::node_context::pod_location_for_node;
use runtime::clock;
use serde_json::json;

use super::{End, describe_ends, find_status, print_warnings, remove_annotations, set_link};
use crate::cli::{AddLinkArgs, ClusterArguments, OutputFormat, parse_site_name};
use crate::cluster::hosts::{ExternalEndpoint, guess_pod_networks, list_nodes};
use crate::cluster::preflight::translates_services_in_sockets;
use crate::cluster::table::render_structured;
use crate::command::cluster::ClusterSession;
use crate::command::cluster::protect::progress::wait_until_or_advise;
use crate::command::{CommandError, exit_code_for_checks};

/// Time for which an obstacle must last, because each operator sees the other's changes late.
const OBSTACLE_DURATION: Duration = Duration::from_secs(5);
/// The reasons with which a link that has not started is withdrawn.
const REFUSALS: [&str; 4] =
    [REASON_REFUSED, REASON_UNREACHABLE, REASON_UNROUTED, REASON_MEMBERS_UNFIT];

/// What one cluster declares.
struct Declaration {
    end: End,
    site: Site,
    link: Link,
}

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
        declaration.end.write(remove_annotations).await?;
    }
    try_println!(
        "The members of {} and {} now exchange only encrypted packets, under the link's own group key.",
        pair[0].site.name,
        pair[1].site.name
    );
    Ok(ExitCode::SUCCESS)
}

async fn prepare(
    arguments: &ClusterArguments,
    args: &AddLinkArgs,
) -> Result<[Declaration; 2], CommandError> {
    let contexts = [&args.pair.first, &args.pair.second];
    let mut named = args
        .site
        .iter()
        .map(|(context, _)| context)
        .chain(args.pod_networks.iter().map(|(context, _)| context))
        .chain(args.operator.iter().map(|(context, _)| context));
    if let Some(unknown) = named.find(|context| !contexts.contains(context)) {
        return Err(CommandError::usage_error(format!(
            "a flag names the context `{unknown}`, but the link is between `{}` and `{}`",
            contexts[0], contexts[1]
        )));
    }
    let first = End::open(arguments, contexts[0], &args.pair.group).await?;
    let second = End::open(arguments, contexts[1], &args.pair.group).await?;
    if first.group.uid() == second.group.uid() {
        return Err(second.refuse(format!("it is the same cluster as {}", first.context)));
    }
    let (first_site, to_first) = describe_cluster(&first, args).await?;
    let (second_site, to_second) = describe_cluster(&second, args).await?;
    let pair = [(first, first_site, to_second), (second, second_site, to_first)]
        .map(|(end, site, link)| Declaration { end, site, link });
    for declaration in &pair {
        declaration.check(arguments.output).await?;
    }
    Ok(pair)
}

/// Returns the cluster's own `site`, and the entry that names it in the other's `links`.
async fn describe_cluster(end: &End, args: &AddLinkArgs) -> Result<(Site, Link), CommandError> {
    fn select<T: Clone>(flags: &[(String, Vec<T>)], context: &str) -> Vec<T> {
        let matching = flags.iter().filter(|(name, _)| name == context);
        matching.flat_map(|(_, values)| values.clone()).collect()
    }
    let connection = &end.connection;
    let context = &end.context;
    check_group(&end.group, &connection.namespace).map_err(|problem| end.refuse(problem))?;
    let current = end.group.spec.site.as_ref();
    let name = select(&args.site, context).pop();
    let name = match name.or(current.map(|site| site.name.clone())) {
        Some(name) => name,
        None => derive_site_name(context).map_err(|rule| {
            end.refuse(format!("{rule}; choose one with --site '{context}=NAME'"))
        })?,
    };
    let mut networks = select(&args.pod_networks, context);
    if networks.is_empty() {
        networks = match current {
            Some(site) => operator_core::resources::host::parse_networks(&site.networks),
            None => guess_pod_networks(connection).await.map_err(|error| end.refuse(error))?,
        };
    }
    let networks: Vec<_> = networks.iter().map(|network| Cidr(network.to_string())).collect();
    let endpoint = ExternalEndpoint::read(connection).await;
    let mut endpoint = endpoint.map_err(|error| end.refuse(error))?;
    let mut addresses = select(&args.operator, context);
    if addresses.is_empty() {
        addresses = endpoint.addresses(connection).await.map_err(|error| end.refuse(error))?;
    }
    let addresses = addresses.iter().map(ToString::to_string).collect();
    let ca_bundle = endpoint.files.remove(TRUST_FILE).unwrap_or_default();
    let site = Site::new(&name, networks.clone());
    let mut link = Link::new(name, networks, addresses, ca_bundle);
    // In Git, no command runs that could consent to one step.
    if args.cut_flows && args.dry_run {
        link.blocked_flows = BlockedFlows::Cut;
    }
    Ok((site, link))
}

/// Clouds and tools put an account or a user before the cluster's name.
pub(super) fn derive_site_name(context: &str) -> Result<String, String> {
    let name = context.rsplit(['/', '_', '@', ':']).next();
    parse_site_name(name.and_then(|name| name.split('.').next()).unwrap_or(context))
}

impl Declaration {
    /// Returns what the group had when the command started.
    fn previous(&self) -> Option<(&Site, &Link)> {
        let spec = &self.end.group.spec;
        let link = spec.links.iter().find(|link| link.name == self.link.name);
        spec.site.as_ref().zip(link)
    }

    async fn check(&self, output: OutputFormat) -> Result<(), CommandError> {
        let end = &self.end;
        let spec = &self.end.group.spec;
        let is_renamed = spec.site.as_ref().is_some_and(|site| site.name != self.site.name);
        if is_renamed && link::list_active(&end.group).next().is_some() {
            return Err(end.refuse("its site name cannot change while it has links"));
        }
        let nodes = list_nodes(&end.connection).await?;
        let nodes = nodes.iter().flat_map(|node| pod_location_for_node(node).node_addresses);
        let local = LocalAddresses { nodes: nodes.collect(), ..LocalAddresses::default() };
        check_link(&self.site, &self.link, &spec.links, &local)
            .map_err(|problem| end.refuse(problem))?;
        let session = ClusterSession { connection: end.connection.clone(), output };
        if translates_services_in_sockets(&session.read_network_state().await?) {
            runtime::print_error!(
                "note: {}: Cilium translates Services in the pods' sockets, so shared Services have only local endpoints there; set `socketLB.hostNamespaceOnly=true` in its chart",
                end.context
            );
        }
        Ok(())
    }

    /// `end` is this declaration's, or its dry run.
    async fn write(&self, end: &End) -> Result<(), CommandError> {
        let declare = |group: &mut GetVpnGroup| {
            remove_annotations(group);
            set_link(group, &self.link.name, Some((&self.site, &self.link)));
        };
        if end.write(declare).await?.is_some_and(|group| group.spec.site.is_some()) {
            Ok(())
        } else {
            Err(end.refuse("its CRDs have no `spec.links`; upgrade getvpn there"))
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_names_derive_from_the_contexts_of_common_tools() {
        for (context, name) in [
            ("west", Some("west")),
            ("kind-West", Some("kind-west")),
            ("arn:aws:eks:eu-west-1:123456789012:cluster/west", Some("west")),
            ("gke_shop_europe-west1_west", Some("west")),
            ("admin@west.eu-west-1.eksctl.io", Some("west")),
            ("1st", None),
            ("a-name-of-21-letters0", None),
        ] {
            assert_eq!(derive_site_name(context).ok().as_deref(), name, "{context}");
        }
    }
}
