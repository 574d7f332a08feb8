//! Chooses the namespaces of `protect --all`.

use crds::text::to_single_line;
use kube::ResourceExt;
use operator_core::objects::list_utils::counted;
use operator_core::pods::namespace_protection::GroupName;
use runtime::print_error;

use crate::cli::ProtectArgs;
use crate::cluster::connection::Connection;
use crate::cluster::coverage::list_candidates;
use crate::cluster::error::ClusterError;
use crate::cluster::installation::Installation;
use crate::cluster::protect_preflight::get_namespace;
use crate::command::cluster::confirm;

/// Lists the namespaces, and asks the user. This goes to standard error, because `--dry-run` prints
/// manifests.
pub(super) async fn choose_namespaces(
    connection: &Connection,
    arguments: &ProtectArgs,
) -> Result<Vec<String>, ClusterError> {
    // A misspelt name would protect the namespace that the user meant to spare.
    for name in &arguments.except {
        get_namespace(connection, name).await?;
    }
    let system = Installation::find(connection).await?.namespaced;
    let group = arguments.group.clone().unwrap_or_else(|| GroupName::default_in(&system.namespace));
    let mut chosen = Vec::new();
    for (namespace, reason) in list_candidates(&system, &group).await? {
        let name = namespace.name_any();
        let named = arguments.except.contains(&name).then(|| "is named in --except".to_owned());
        match named.or(reason) {
            Some(reason) => print_error!("Skipping {name}, which {}.", to_single_line(&reason)),
            None => chosen.push(name),
        }
    }
    if chosen.is_empty() {
        return Err(ClusterError::Usage("no namespace is left to protect".to_owned()));
    }
    let count = counted(chosen.len(), "namespace", "namespaces");
    print_error!("To be protected: {}.", chosen.join(", "));
    if !(arguments.yes || arguments.dry_run) {
        confirm(&format!(
            "Protect {count}? Namespaces that are created later stay unprotected, unless the chart has `protect.all`."
        ))?;
    }
    Ok(chosen)
}
