//! The `operator check-uninstall` subcommand, which Helm runs before it deletes the release.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use crds::pod::RELEASED_LABEL;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use operator_core::objects::decode::Decoded;
use operator_core::resources::group_member::pods::{is_finished_or_terminating, runs_member};
use runtime::standard_output::print_output;

use crate::cli::Arguments;

/// Number of pods in each response. It bounds the memory use in large clusters.
const PAGE_SIZE: u32 = 250;

/// Fails if member pods run in a watched namespace that has not been released.
pub(crate) async fn run(client: &Client, arguments: &Arguments) -> anyhow::Result<()> {
    let mut members = BTreeMap::new();
    for namespace in &arguments.watch_namespaces {
        count_member_pods(Api::namespaced(client.clone(), namespace), &mut members).await?;
    }
    // An operator that watches only some namespaces is not permitted to read their labels.
    if arguments.watch_namespaces.is_empty() {
        count_member_pods(Api::all(client.clone()), &mut members).await?;
        let released = list_released_namespaces(client).await?;
        members.retain(|namespace, _| !released.contains(namespace));
    }
    if members.is_empty() {
        return Ok(print_output(format_args!("no member pods remain\n"))?);
    }
    let counts = members.iter().map(|(name, pods)| format!("{name} ({pods})"));
    bail!(
        "uninstalling would cut off the member pods in these namespaces: {}\n\
         Run `kubectl getvpn uninstall`, which unprotects them first. \
         To keep getvpn, run `helm rollback` to the current revision, because Helm has marked the \
         release as uninstalling. See docs/guide/upgrade.md#uninstall.",
        counts.collect::<Vec<_>>().join(", ")
    )
}

/// Adds the number of member pods in each namespace to `counts`.
async fn count_member_pods(
    pods: Api<Decoded<Pod>>,
    counts: &mut BTreeMap<String, usize>,
) -> anyhow::Result<()> {
    let mut parameters = ListParams::default().limit(PAGE_SIZE);
    loop {
        let page = pods.list(&parameters).await.context("cannot list pods")?;
        for pod in page.items.iter().flat_map(|it| &it.0) {
            if runs_member(pod) && !is_finished_or_terminating(pod) {
                let namespace = pod.namespace().unwrap_or_default();
                *counts.entry(namespace).or_default() += 1;
            }
        }
        parameters.continue_token = page.metadata.continue_.filter(|it| !it.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(());
        }
    }
}

async fn list_released_namespaces(client: &Client) -> anyhow::Result<BTreeSet<String>> {
    let released = Api::<Namespace>::all(client.clone())
        .list_metadata(&ListParams::default().labels(RELEASED_LABEL))
        .await
        .context("cannot list namespaces")?;
    Ok(released.iter().map(|it| it.name_any()).collect())
}

#[cfg(test)]
mod tests {
    use axum::extract::RawQuery;
    use axum::routing::get;
    use axum::{Json, Router};
    use clap::Parser as _;
    use serde_json::{Value, json};

    use super::*;

    fn member(namespace: &str, phase: &str) -> Value {
        let annotations = json!({ crds::node_member::ANNOTATION: "{}" });
        let metadata = json!({ "namespace": namespace, "annotations": annotations });
        json!({ "metadata": metadata, "status": { "phase": phase } })
    }

    /// Runs the check on a cluster whose second page of pods is `pods`.
    async fn check(pods: Vec<Value>) -> anyhow::Result<()> {
        let list_pods = async move |RawQuery(query): RawQuery| {
            Json(if !query.unwrap_or_default().contains("continue=next") {
                json!({ "metadata": { "continue": "next" }, "items": [] })
            } else {
                json!({ "metadata": {}, "items": pods })
            })
        };
        let released = json!({ "metadata": {}, "items": [{ "metadata": { "name": "released" } }] });
        let router = Router::new()
            .route("/api/v1/pods", get(list_pods))
            .route("/api/v1/namespaces", get(Json(released)));
        let arguments = Arguments::parse_from(["operator"]);
        run(&Client::new(router, "default"), &arguments).await
    }

    #[tokio::test]
    async fn only_live_members_outside_released_namespaces_block_the_uninstallation() {
        let mut terminating = member("shop", "Running");
        terminating["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
        let mut pods = vec![
            json!({ "metadata": { "namespace": "plain" } }),
            member("released", "Running"),
            member("jobs", "Succeeded"),
            terminating,
        ];
        check(pods.clone()).await.expect("no pod needs getvpn");
        pods.extend([member("shop", "Running"), member("shop", "Pending")]);
        let error = check(pods).await.expect_err("two members remain");
        assert!(error.to_string().contains(": shop (2)\n"), "{error}");
    }
}
