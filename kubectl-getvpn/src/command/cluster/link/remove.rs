//! The command `link remove`. It is safe to rerun.

use std::process::ExitCode;

use crds::v1alpha1::GetVpnGroup;
use kube::ResourceExt;
use operator_core::link::{ABANDON_ANNOTATION, ABANDON_GENERATION_ANNOTATION, identity};
use operator_core::objects::list_utils::join;
use runtime::clock;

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
    // The operators of a rebuilt cluster and of its old peer cannot take steps together.
    let now = now || !pair.rebuilt.is_empty();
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
    let mut ends = Vec::new();
    match &second {
        Some(second) => {
            for (end, other) in [(&first, second), (second, &first)] {
                ends.extend(end.find_link(other, pair)?.map(|name| (end, name)));
            }
        }
        // Without the cluster, nothing shows which link a context means.
        None if first.has_link(&pair.second) => ends.push((&first, pair.second.clone())),
        None => {}
    }
    if ends.is_empty() {
        let names =
            join(identity::list_entries(&first.group).map(|link| format!("`{}`", link.name)), ", ");
        let mut problem =
            format!("it has no link to `{}`, so there is none to remove", pair.second);
        if !names.is_empty() {
            problem += &format!("; its links have the site names {names}");
        }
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
    /// Returns the name of this cluster's link to `other`.
    fn find_link(&self, other: &Self, pair: &ClusterPair) -> Result<Option<String>, CommandError> {
        if let Some(link) = identity::find_by_ca(&self.group, &other.ca_bundle) {
            return Ok(Some(link.name.clone()));
        }
        let name = other.known_name(self).map(str::to_owned).or(other.hints.derive().ok());
        let Some(name) = name.filter(|name| self.has_link(name)) else {
            return Ok(None);
        };
        let namesake = identity::find_namesake(&self.group, &name, &other.ca_bundle);
        if namesake.is_some() && !other.is_rebuilt(pair, &name) {
            return Err(self.refuse(format!(
                "its link `{name}` leads to another cluster than {context}; if that one was rebuilt as {context}, add --rebuilt '{context}'",
                context = other.context
            )));
        }
        Ok(Some(name))
    }

    /// The annotation that an interrupted run has left counts, so that this one removes it.
    fn has_link(&self, name: &str) -> bool {
        let abandoned = self.group.annotations().get(ABANDON_ANNOTATION);
        identity::list_entries(&self.group).any(|link| link.name == name)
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
