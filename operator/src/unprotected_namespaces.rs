//! Records which marked namespaces have left their group, so that their new pods may start.
//!
//! The record is a ConfigMap in the operator's namespace. It maps a name to a UID, so that it does
//! not apply to a namespace that is restored or created again.

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::injection::NamespaceMark;
use serde_json::json;

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::{by_name, merge_patch};

const CONFIG_MAP: &str = "getvpn-unprotected-namespaces";

fn config_maps(context: &Context) -> Api<ConfigMap> {
    Api::namespaced(context.client.clone(), &context.arguments.namespace)
}

async fn fetch(context: &Context) -> Result<Option<ConfigMap>, Error> {
    let listed = config_maps(context).list(&by_name(CONFIG_MAP)).await;
    Ok(listed.api_context(|| format!("read the ConfigMap {CONFIG_MAP}"))?.items.pop())
}

/// Reads from the API server, because the namespace may have been created a moment ago.
pub(crate) async fn fetch_mark(
    context: &Context,
    name: &str,
) -> Result<Option<NamespaceMark>, Error> {
    if context.cache.namespaces.is_none() {
        return Ok(None);
    }
    let listed = Api::<Namespace>::all(context.client.clone()).list_metadata(&by_name(name)).await;
    let Some(namespace) = listed.api_context(|| format!("read namespace {name}"))?.items.pop()
    else {
        return Ok(None);
    };
    let Some(placement) = NamespaceMark::read_placement(&namespace.metadata) else {
        return Ok(None);
    };
    let entries = fetch(context).await?.and_then(|record| record.data).unwrap_or_default();
    let has_left =
        entries.get(name).is_some_and(|uid| Some(uid) == namespace.metadata.uid.as_ref());
    Ok(Some(NamespaceMark { placement, has_left }))
}

/// Also drops the entries of namespaces that are gone.
pub(crate) async fn record(context: &Context, name: &str) -> Result<(), Error> {
    let Some(namespace) = context.cache.namespace(name) else {
        return Ok(());
    };
    let written = match fetch(context).await? {
        Some(record) => {
            let mut data = json!({ name: namespace.uid() });
            for other in record.data.unwrap_or_default().into_keys() {
                if context.cache.namespace(&other).is_none() {
                    data[other] = json!(null);
                }
            }
            merge_patch(&config_maps(context), CONFIG_MAP, json!({ "data": data })).await
        }
        None => {
            let record = ConfigMap {
                metadata: ObjectMeta {
                    name: Some(CONFIG_MAP.to_owned()),
                    labels: Some(labels::for_operator()),
                    ..ObjectMeta::default()
                },
                data: Some([(name.to_owned(), namespace.uid().unwrap_or_default())].into()),
                ..ConfigMap::default()
            };
            config_maps(context).create(&PostParams::default(), &record).await
        }
    };
    written.map(drop).api_context(|| format!("record that namespace {name} has left its group"))
}

pub(crate) async fn forget(context: &Context, name: &str) -> Result<(), Error> {
    let records = &context.cache.owned.config_maps;
    if records.get(&context.arguments.namespace, CONFIG_MAP).is_none() {
        return Ok(());
    }
    match merge_patch(&config_maps(context), CONFIG_MAP, json!({ "data": { name: null } })).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => {
            result.map(drop).api_context(|| format!("record that namespace {name} joins a group"))
        }
    }
}
