//! The command `link remove`. It is safe to rerun.

use std::process::ExitCode;

use crds::v1alpha1::GetVpnGroup;
use kube::ResourceExt;
use operator_core::link::{self, ABANDON_ANNOTATION, ABANDON_GENERATION_ANNOTATION};
use runtime::clock;

use super::add::derive_site_name;
use super::{End, describe_ends, find_status, remove_annotations, set_link};
use crate::cli::{ClusterArguments, ClusterPair};
use crate::cluster::error::ClusterError;
use crate::command::cluster::protect::progress::wait_until_or_advise;
use crate::command::{CommandError, exit_code_for_checks};

pub(super) async fn run(
    arguments: &ClusterArguments,
    pair: &ClusterPair,
    now: bool,
) -> Result<ExitCode, CommandError> {
    let deadline = clock::now() + pair.timeout;
    let open = async |context: &str| {
        let end = End::open(arguments, context, &pair.group).await;
        let end = end.map_err(ClusterError::into_refusal)?;
        end.check_permissions("link remove").await?;
        Ok::<_, CommandError>(end)
    };
    let first = open(&pair.first).await?;
    let second = match open(&pair.second).await {
        Ok(second) => Some(second),
        Err(error) => {
            let error = error.to_string().replace("\nNothing was changed.", "");
            if !now {
                let problem = format!("{error}\nIf that cluster is lost, add --now");
                return Err(first.refuse(problem));
            }
            runtime::print_error!("note: {} keeps its end of the link: {error}", pair.second);
            None
        }
    };
    // An interrupted run can leave a cluster that has forgotten its name.
    let name = |end: Option<&End>, context: &str| {
        end.and_then(End::site_name).or_else(|| derive_site_name(context).ok())
    };
    let names = [name(second.as_ref(), &pair.second), name(Some(&first), &pair.first)];
    let ends = [Some(&first), second.as_ref()].into_iter().zip(&names);
    let ends = ends.filter_map(|(end, name)| end.zip(name.as_deref()));
    let ends: Vec<_> = ends.filter(|(end, name)| end.has_link(name)).collect();
    if ends.is_empty() {
        let problem = format!(
            "it has no link to `{}`; `kubectl getvpn link status` lists its links",
            pair.second
        );
        return Err(first.refuse(problem));
    }
    for (end, name) in &ends {
        let tried = end.dry_run().write(|group| remove_link(group, name, now)).await;
        tried.map_err(ClusterError::into_refusal)?;
    }
    for (end, name) in &ends {
        end.write(|group| remove_link(group, name, now)).await?;
    }
    let is_gone = async || {
        let mut links = Vec::new();
        for (end, name) in &ends {
            match find_status(&end.read_group().await?, name) {
                Ok(link) => links.extend(link.cloned()),
                Err(state) => return Ok(Err(format!("{state} of {}", end.context))),
            }
        }
        Ok(if links.is_empty() { Ok(()) } else { Err(describe_ends(&Vec::from_iter(&links))) })
    };
    let subject = format!("removal of the link between {} and {}", pair.first, pair.second);
    let advice = "The operators continue by themselves; --now skips the remaining steps";
    if !wait_until_or_advise(&subject, deadline, advice, is_gone).await? {
        return Ok(exit_code_for_checks(false));
    }
    for (end, _) in &ends {
        end.write(remove_annotations).await?;
    }
    try_println!("Traffic between the two clusters is no longer encrypted.");
    Ok(ExitCode::SUCCESS)
}

impl End {
    fn site_name(&self) -> Option<String> {
        let leaving = link::list(&self.group).first().map(|link| &link.site);
        Some(self.group.spec.site.as_ref().or(leaving)?.name.clone())
    }

    /// The annotation that an interrupted run has left counts, so that this one removes it.
    fn has_link(&self, name: &str) -> bool {
        let abandoned = self.group.annotations().get(ABANDON_ANNOTATION);
        let known = link::list(&self.group).iter().map(|link| &link.link);
        self.group.spec.links.iter().chain(known).any(|link| link.name == name)
            || abandoned.is_some_and(|site| site == name)
    }
}

/// With `now`, the link ends without steps, but only in the generation that this change produces.
fn remove_link(group: &mut GetVpnGroup, site: &str, now: bool) {
    let before = group.spec.clone();
    set_link(group, site, None);
    remove_annotations(group);
    if now {
        let generation = group.metadata.generation.unwrap_or(0) + i64::from(group.spec != before);
        group.annotations_mut().extend([
            (ABANDON_ANNOTATION.to_owned(), site.to_owned()),
            (ABANDON_GENERATION_ANNOTATION.to_owned(), generation.to_string()),
        ]);
    }
}
