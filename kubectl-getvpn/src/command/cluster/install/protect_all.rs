//! The values of `install --protect-all`.

use crds::text::to_single_line;
use crds::v1alpha1::Keying;
use kube::ResourceExt;
use operator_core::objects::labels;
use operator_core::objects::list_utils::{array_items, join_truncated, sorted_unique};
use operator_core::pods::namespace_protection::GroupName;
use operator_core::pods::namespace_protection::coverage::Coverage;
use runtime::print_error;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::coverage::list_candidates;
use crate::cluster::error::ClusterError;
use crate::cluster::protect_preflight::get_namespace;

/// Keeps the exceptions that `values` has. The report goes to standard error, because `--dry-run`
/// prints the values.
pub(super) async fn add_values(
    system: &Connection,
    named: &[String],
    values: &mut Value,
) -> Result<(), ClusterError> {
    // A misspelt name would protect the namespace that the user meant to spare.
    for name in named.iter().filter(|name| !name.ends_with('*')) {
        get_namespace(system, name).await?;
    }
    let earlier = array_items(&values["protect"]["except"]).filter_map(Value::as_str);
    let mut coverage = Coverage {
        namespaces: vec!["*".to_owned()],
        except: earlier.map(str::to_owned).chain(named.iter().cloned()).collect(),
        operator_namespace: system.namespace.clone(),
    };
    let group = GroupName::default_in(&system.namespace);
    let mut chosen = Vec::new();
    for (namespace, reason) in list_candidates(system, &group).await? {
        let name = namespace.name_any();
        if coverage.excepts(&name) {
            print_error!("Excepting {name}, as requested.");
        }
        if !coverage.covers(&name) || namespace.metadata.deletion_timestamp.is_some() {
            continue;
        }
        let label = labels::get(&namespace.metadata, labels::NAMESPACE_INJECTION_LABEL);
        let is_marked = namespace.labels().contains_key(labels::NAMESPACE_PROTECTED_LABEL);
        let reason = match label {
            Some(labels::INJECTION_PROTECT) => None,
            Some(labels::INJECTION_ENABLED) if is_marked => None,
            Some(other) => {
                let label = labels::NAMESPACE_INJECTION_LABEL;
                reason.or(Some(format!("has the label `{label}={other}`")))
            }
            None => reason,
        };
        if let Some(reason) = reason {
            print_error!("Excepting {name}, which {}.", to_single_line(&reason));
            coverage.except.push(name);
        } else {
            chosen.push(name);
        }
    }
    let chosen = join_truncated(chosen).map(|names| names + ", and ").unwrap_or_default();
    print_error!("To be protected: {chosen}every namespace that is created later.");
    values["defaultKeying"] = json!(Keying::Pairs);
    values["protect"]["all"] = json!(true);
    values["protect"]["namespaces"] = json!([]);
    values["protect"]["except"] = json!(sorted_unique(coverage.except));
    Ok(())
}
