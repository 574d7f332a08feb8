//! The `version` command. It succeeds without a cluster.

use std::process::ExitCode;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::objects::list_utils::sorted_unique;
use runtime::version;
use serde_json::json;

use super::{CommandError, build_runtime};
use crate::cli::ClusterArguments;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::installation::Installation;
use crate::cluster::support_bundle::OPERATOR_SELECTOR;
use crate::cluster::table::render_structured;

const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn run(
    arguments: &ClusterArguments,
    client_only: bool,
) -> Result<ExitCode, CommandError> {
    let mut operators = Vec::new();
    if !client_only {
        match build_runtime()?.block_on(fetch_operator_versions(arguments.clone())) {
            Ok(found) if found.is_empty() => {
                runtime::print_error!("note: the cluster has no running operator")
            }
            Ok(found) => operators = found,
            Err(ClusterError::NoCluster(_))
                if arguments.kubeconfig.is_none() && arguments.context.is_none() => {}
            Err(error) => runtime::print_error!("note: {error}"),
        }
    }
    if arguments.output.is_structured() {
        let versions = json!({ "version": version::number(), "commit": version::commit(), "operatorVersions": operators });
        try_print!("{}", render_structured(arguments.output, &versions));
    } else {
        try_println!("kubectl-getvpn {}", version::version_with_commit());
        for version in operators {
            try_println!("operator {version}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the version labels of the running operator pods. They differ during an upgrade.
async fn fetch_operator_versions(
    mut arguments: ClusterArguments,
) -> Result<Vec<String>, ClusterError> {
    arguments.request_timeout.get_or_insert(DEFAULT_REQUEST_TIMEOUT);
    let installation = Installation::find(&Connection::open(&arguments).await?).await?;
    let mut pods: Vec<Pod> =
        installation.namespaced.list(Some(OPERATOR_SELECTOR), "list the operator's pods").await?;
    pods.retain(|it| it.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running"));
    let labels = pods.iter().map(|it| it.labels().get("app.kubernetes.io/version"));
    Ok(sorted_unique(labels.map(|it| it.map_or("unknown", String::as_str).to_owned())))
}
