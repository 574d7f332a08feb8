//! Works out what `link add` declares in each cluster, and checks it before anything is written.

use crds::v1alpha1::{BlockedFlows, Cidr, GetVpnGroup, Link, LinkEncryption, Site};
use kube::ResourceExt;
use operator_core::link::validation::{LocalAddresses, check_group, check_link};
use operator_core::link::{self, identity};
use operator_core::objects::list_utils::join;
use operator_core::pods::node_context::pod_location_for_node;
use operator_core::resources::host::parse_networks;

use super::{End, networks, remove_annotations, set_link};
use crate::cli::{AddLinkArgs, ClusterArguments, OutputFormat};
use crate::cluster::hosts::{ExternalEndpoint, list_nodes};
use crate::cluster::pod_networks::PodNetworks;
use crate::cluster::preflight::translates_services_in_sockets;
use crate::command::CommandError;
use crate::command::cluster::ClusterSession;

/// What one cluster declares.
pub(super) struct Declaration {
    pub(super) end: End,
    pub(super) site: Site,
    pub(super) link: Link,
}

pub(super) async fn prepare(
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
    let names = [choose_name(&first, &second, args)?, choose_name(&second, &first, args)?];
    if names[0] == names[1] {
        let end = if second.known_name(&first).is_none() { &second } else { &first };
        return Err(end.refuse(format!(
            "both clusters would have the site name `{}`; choose another with --site '{}={}'",
            names[0],
            end.context,
            end.hints.propose_other()
        )));
    }
    let is_unknown = |name: &&String| !contexts.contains(name) && !names.contains(name);
    if let Some(unknown) = args.pair.rebuilt.iter().find(is_unknown) {
        return Err(CommandError::usage_error(format!(
            "--rebuilt names `{unknown}`, but the link is between `{}` and `{}`",
            contexts[0], contexts[1]
        )));
    }
    check_identity(&first, &names[0], &second, args)?;
    check_identity(&second, &names[1], &first, args)?;
    let (first_site, to_first) = describe_cluster(&first, &names[0], args).await?;
    let (second_site, to_second) = describe_cluster(&second, &names[1], args).await?;
    let mut pair = [(first, first_site, to_second), (second, second_site, to_first)]
        .map(|(end, site, link)| Declaration { end, site, link });
    // Otherwise, the side that lacks the requirement would send plaintext, which the other drops.
    if pair.iter().any(Declaration::was_required) || pair.iter().all(Declaration::is_complete) {
        for declaration in &mut pair {
            declaration.link.encryption = LinkEncryption::Required;
        }
    }
    for (own, other) in [(&pair[0], &pair[1]), (&pair[1], &pair[0])] {
        own.check(&other.end, arguments.output).await?;
        networks::check((&own.end, &own.site), (&other.end, &own.link), args.cut_flows).await?;
    }
    Ok(pair)
}

fn select<T: Clone>(flags: &[(String, Vec<T>)], context: &str) -> Vec<T> {
    let matching = flags.iter().filter(|(name, _)| name == context);
    matching.flat_map(|(_, values)| values.clone()).collect()
}

fn choose_name(end: &End, other: &End, args: &AddLinkArgs) -> Result<String, CommandError> {
    let context = &end.context;
    match select(&args.site, context).pop().or(end.known_name(other).map(str::to_owned)) {
        Some(name) => Ok(name),
        None => end.hints.derive().map_err(|rule| {
            end.refuse(format!("{rule}; choose a site name with --site '{context}=NAME'"))
        }),
    }
}

/// Refuses to replace a link of `other` that leads to another cluster than `end`.
fn check_identity(
    end: &End,
    name: &str,
    other: &End,
    args: &AddLinkArgs,
) -> Result<(), CommandError> {
    let context = &end.context;
    if let Some(known) = identity::find_by_ca(&other.group, &end.ca_bundle)
        && known.name != name
    {
        return Err(end.refuse(format!(
            "{} is linked with it as `{}`; remove that link before you rename the site",
            other.context, known.name
        )));
    }
    match identity::find_namesake(&other.group, name, &end.ca_bundle) {
        Some(namesake) if !end.is_rebuilt(&args.pair, name) => Err(end.refuse(format!(
            "{} has a link to another cluster with the site name `{name}` and the networks {}. If this is a further cluster, name it with --site '{context}={}'. If it replaces that one, add --rebuilt '{context}'",
            other.context,
            join(parse_networks(&namesake.networks), ", "),
            end.hints.propose_other()
        ))),
        _ => Ok(()),
    }
}

/// Returns the cluster's own `site`, and the entry that names it in the other's `links`.
async fn describe_cluster(
    end: &End,
    name: &str,
    args: &AddLinkArgs,
) -> Result<(Site, Link), CommandError> {
    let connection = &end.connection;
    let context = &end.context;
    check_group(&end.group, &connection.namespace).map_err(|problem| end.refuse(problem))?;
    let mut networks = select(&args.pod_networks, context);
    if networks.is_empty() {
        networks = match &end.group.spec.site {
            Some(site) => parse_networks(&site.networks),
            None => {
                let found =
                    PodNetworks::find(connection).await.map_err(|error| end.refuse(error))?;
                runtime::print_error!("note: {context}: {}", found.describe());
                found.networks
            }
        };
    }
    let networks: Vec<_> = networks.iter().map(|network| Cidr(network.to_string())).collect();
    let endpoint = ExternalEndpoint::read(connection).await.map_err(|error| end.refuse(error))?;
    let mut addresses = select(&args.operator, context);
    if addresses.is_empty() {
        addresses =
            endpoint.addresses_or_names(connection).await.map_err(|error| end.refuse(error))?;
    }
    let site = Site::new(name, networks.clone());
    let mut link = Link::new(name, networks, addresses, &end.ca_bundle);
    // In Git, no command runs that could consent to one step.
    if args.cut_flows && args.dry_run {
        link.blocked_flows = BlockedFlows::Cut;
    }
    Ok((site, link))
}

impl Declaration {
    /// Returns what the group had when the command started.
    pub(super) fn previous(&self) -> Option<(&Site, &Link)> {
        let spec = &self.end.group.spec;
        let link = spec.links.iter().find(|link| link.name == self.link.name);
        spec.site.as_ref().zip(link)
    }

    fn was_required(&self) -> bool {
        self.previous().is_some_and(|(_, link)| link.encryption == LinkEncryption::Required)
    }

    fn is_complete(&self) -> bool {
        let mut links = link::list(&self.end.group).iter();
        links
            .any(|status| status.link.name == self.link.name && link::is_complete(&status.progress))
    }

    async fn check(&self, other: &End, output: OutputFormat) -> Result<(), CommandError> {
        let end = &self.end;
        let spec = &self.end.group.spec;
        let is_renamed = spec.site.as_ref().is_some_and(|site| site.name != self.site.name);
        if is_renamed && link::list_active(&end.group).next().is_some() {
            return Err(end.refuse("its site name cannot change while it has links"));
        }
        let nodes = list_nodes(&end.connection).await?;
        let nodes = nodes.iter().flat_map(|node| pod_location_for_node(node).node_addresses);
        let local = LocalAddresses { nodes: nodes.collect(), ..LocalAddresses::default() };
        check_link(&self.site, &self.link, &spec.links, &local).map_err(|problem| {
            end.refuse(format!(
                "{problem}. If these are wider than the real ones, name those with --pod-networks '{}=NETWORKS', or for {}",
                other.context, end.context
            ))
        })?;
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
    pub(super) async fn write(&self, end: &End) -> Result<(), CommandError> {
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
}
