//! Publishes the CA bundle of the operator's endpoints in the webhook configuration. Namespaces
//! with injection get the bundle and the enrolment address in a ConfigMap.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::pod;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhook, MutatingWebhookConfiguration};
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::injection::WEBHOOK_CONFIGURATIONS;
use operator_core::{labels, names};
use serde_json::json;

use crate::apply::Applier;
use crate::backoff::BackOff;
use crate::cli::Switch;
use crate::context::Context;
use crate::error::{Doing as _, Error};
use crate::kube_requests;
use crate::serving::Serving;
use crate::watch_store::Objects;

/// Interval at which the CA bundle is reconciled even if nothing changed.
const PERIOD: Duration = Duration::from_secs(60);
/// Polling interval while a namespace has not been listed yet, because no event signals when it
/// has.
const SOON: Duration = Duration::from_secs(10);
/// Field manager for `caBundle`, the only field of the webhook configuration that the operator
/// writes.
const MANAGER: &str = "getvpn-operator/ca-bundle";

/// Runs the loop that keeps the webhook configuration and the enrolment ConfigMaps up to date.
pub async fn keep(context: Context, serving: Serving, applier: Applier) {
    let mut touched = context.stores.namespaces.as_ref().map(Objects::touched);
    let mut authority = serving.authority.clone();
    let back_off = BackOff::default();
    loop {
        let pem = authority.borrow_and_update().clone();
        // Check before publishing, because a namespace that finishes syncing during the publish may
        // be skipped.
        let awaited = awaits_namespaces(&context);
        let errors = tell(&context, &applier, &pem).await;
        for error in &errors {
            tracing::warn!(%error, "cannot publish the operator's endpoints in every namespace; retrying");
        }
        // No event signals that a name conflict was resolved, so poll in that case too.
        let taken = |error: &Error| matches!(error, Error::Foreign(_));
        let awaited = awaited || errors.iter().any(taken);
        let pause = pause(&back_off, errors.is_empty(), awaited);
        let namespaces = async {
            match &mut touched {
                // Treat a lagged receiver like a namespace change.
                Some(touched) => drop(touched.recv().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = namespaces => {}
            changed = authority.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns the delay before the next publish. The backoff is capped at the regular interval, so
/// that a namespace that always fails does not delay the other namespaces.
fn pause(back_off: &BackOff, told: bool, awaited: bool) -> Duration {
    let longest = if awaited { SOON } else { PERIOD };
    if told {
        back_off.succeeded(&0);
        longest
    } else {
        back_off.failed(&0).min(longest)
    }
}

/// Returns whether any watched namespace has not completed its initial list.
fn awaits_namespaces(context: &Context) -> bool {
    let mut watched = context.arguments.watch_namespaces.iter();
    watched.any(|namespace| !context.stores.knows(namespace))
}

/// Publishes the CA bundle to the webhook configuration and all namespaces with injection.
/// Continues after a failure and returns all errors.
pub(crate) async fn tell(context: &Context, applier: &Applier, authority: &str) -> Vec<Error> {
    let mut errors = Vec::new();
    if context.arguments.webhook == Switch::Enabled {
        for name in WEBHOOK_CONFIGURATIONS {
            errors.extend(webhook(context, name, authority).await.err());
        }
    }
    if context.arguments.enrolment == Switch::Enabled {
        match endpoint(context).await {
            Ok(Some(endpoint)) => {
                for namespace in injected(context) {
                    let told = announce(context, applier, authority, &endpoint, namespace).await;
                    errors.extend(told.err());
                }
            }
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }
    errors
}

/// Sets `caBundle` in the MutatingWebhookConfiguration.
async fn webhook(context: &Context, name: &str, authority: &str) -> Result<(), Error> {
    let api: Api<MutatingWebhookConfiguration> = Api::all(context.client.clone());
    let found = api
        .get_opt(name)
        .await
        .doing(|| format!("read MutatingWebhookConfiguration {name}"))?;
    // The chart was installed without the webhook configuration, so there is nothing to patch.
    let Some(found) = found else { return Ok(()) };
    let wanted = ByteString(authority.as_bytes().to_vec());
    let webhooks = found.webhooks.unwrap_or_default();
    let knows = |it: &MutatingWebhook| it.client_config.ca_bundle.as_ref() == Some(&wanted);
    if webhooks.iter().all(knows) {
        return Ok(());
    }
    // List every webhook, because server-side apply removes `caBundle` from those that are omitted.
    let webhooks: Vec<_> = webhooks
        .iter()
        .map(|webhook| json!({"name": webhook.name, "clientConfig": {"caBundle": wanted}}))
        .collect();
    let patch = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": { "name": name },
        "webhooks": webhooks,
    });
    let parameters = PatchParams::apply(MANAGER).force();
    api.patch(name, &parameters, &Patch::Apply(&patch))
        .await
        .doing(|| format!("set caBundle of MutatingWebhookConfiguration {name}"))?;
    tracing::info!(name, "updated the CA bundle of the webhook configuration");
    Ok(())
}

/// Returns the address and port of the enrolment endpoint, or `None` if its Service does not exist
/// yet.
async fn endpoint(context: &Context) -> Result<Option<String>, Error> {
    let own = &context.arguments.namespace;
    let service =
        kube_requests::read(&context.client, "Service", own, names::ENROLMENT_SERVICE).await?;
    Ok(service.as_ref().and_then(address))
}

/// Returns the cluster IP and first port of a Service.
fn address(service: &Service) -> Option<String> {
    let spec = service.spec.as_ref()?;
    let address: std::net::IpAddr = spec.cluster_ip.as_ref()?.parse().ok()?;
    let port = u16::try_from(spec.ports.as_ref()?.first()?.port).ok()?;
    Some(std::net::SocketAddr::new(address, port).to_string())
}

/// Applies the ConfigMap that pods in `namespace` use to find and verify the enrolment endpoint.
async fn announce(
    context: &Context,
    applier: &Applier,
    authority: &str,
    endpoint: &str,
    namespace: String,
) -> Result<(), Error> {
    let own = &context.arguments.namespace;
    let server_name = names::service_host(names::ENROLMENT_SERVICE, own);
    let data = BTreeMap::from([
        (pod::TRUST_FILE.to_owned(), authority.to_owned()),
        (pod::ENDPOINT_FILE.to_owned(), endpoint.to_owned()),
        (pod::SERVER_NAME_FILE.to_owned(), server_name),
    ]);
    let mut object = ConfigMap {
        data: Some(data),
        ..ConfigMap::default()
    };
    object.metadata.namespace = Some(namespace);
    object.metadata.name = Some(pod::ENROLMENT_CONFIG_MAP.to_owned());
    object.metadata.labels = Some(labels::of_operator());
    let watched = &context.stores.owned.config_maps;
    applier.ensure_watched(&object, watched).await
}

/// Returns the namespaces with injection, plus the namespace of the node agents if they are
/// enabled.
pub(crate) fn injected(context: &Context) -> Vec<String> {
    let arguments = &context.arguments;
    let agents = (arguments.node_agents == Switch::Enabled).then(|| arguments.namespace.clone());
    let mut namespaces = with_label(context);
    namespaces.extend(agents);
    namespaces
}

fn with_label(context: &Context) -> Vec<String> {
    let Some(namespaces) = &context.stores.namespaces else {
        // The operator cannot read namespace labels, so use every watched namespace that has been
        // listed.
        let mut watched = context.arguments.watch_namespaces.clone();
        watched.retain(|namespace| context.stores.knows(namespace));
        return watched;
    };
    let mut all = namespaces.all();
    all.retain(|namespace| {
        labels::has_injection(namespace.labels()) && namespace.metadata.deletion_timestamp.is_none()
    });
    all.iter().map(|namespace| namespace.name_any()).collect()
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router};
    use clap::Parser;
    use http::{Method, StatusCode, Uri};
    use kube::Client;
    use runtime::health::Health;
    use serde_json::Value;
    use tokio::task::JoinSet;

    use super::*;
    use crate::cli::Arguments;
    use crate::metrics::Metrics;

    /// Simulates an API server whose only object is the enrolment Service. It rejects patches in
    /// the namespace `full` and all requests in the namespace `gone`.
    async fn answer(method: Method, uri: Uri) -> (StatusCode, Json<Value>) {
        let path = uri.path();
        let refused = path.contains("/namespaces/gone/")
            || (method == Method::PATCH && path.contains("/namespaces/full/"));
        if refused {
            let refusal = json!({ "status": "Failure", "code": 403, "message": "forbidden" });
            return (StatusCode::FORBIDDEN, Json(refusal));
        }
        if method == Method::PATCH {
            return (StatusCode::OK, Json(json!({ "metadata": {} })));
        }
        if path.ends_with(names::ENROLMENT_SERVICE) {
            let spec = json!({ "clusterIP": "10.96.0.9", "ports": [{ "port": 10251 }] });
            return (
                StatusCode::OK,
                Json(json!({ "metadata": {}, "spec": spec })),
            );
        }
        if uri
            .query()
            .is_some_and(|query| query.contains("watch=true"))
        {
            std::future::pending::<()>().await;
        }
        let list = json!({
            "apiVersion": "v1",
            "kind": "List",
            "metadata": { "resourceVersion": "1" },
            "items": [],
        });
        (StatusCode::OK, Json(list))
    }

    #[tokio::test]
    async fn a_namespace_that_refuses_the_announcement_keeps_it_from_no_other() {
        let router: Router = Router::new().fallback(answer);
        let client = Client::new(router, "default");
        let line = "operator --webhook disabled --watch-namespace full,gone,roomy";
        let arguments = Arguments::parse_from(line.split(' '));
        let (metrics, _) = Metrics::new(|_| {});
        let mut tasks = JoinSet::new();
        let context = Context::start(
            client.clone(),
            arguments,
            Health::new(),
            metrics.clone(),
            &mut tasks,
        );
        tokio::time::timeout(Duration::from_secs(30), context.stores.ready())
            .await
            .expect("listed");
        assert!(awaits_namespaces(&context));
        let applier = Applier::new(client, metrics.clone());
        let errors = tell(&context, &applier, "an authority").await;
        let words: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(words.len(), 1, "{words:?}");
        assert!(words[0].contains("full/"), "{words:?}");
        let kind = crate::metrics::KindLabel { kind: "ConfigMap" };
        assert_eq!(metrics.applies.get_or_create(&kind).get(), 1);
    }

    #[test]
    fn namespaces_that_refuse_or_are_not_known_yet_make_no_other_wait_longer() {
        let back_off = BackOff::default();
        for _ in 0..50 {
            assert!(pause(&back_off, false, false) <= PERIOD);
        }
        assert!(pause(&back_off, false, true) <= SOON);
        assert_eq!(pause(&back_off, true, true), SOON);
        assert_eq!(pause(&back_off, true, false), PERIOD);
    }
}
