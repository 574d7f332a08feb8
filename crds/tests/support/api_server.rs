//! Compares the results of validation with those of a real API server.

use std::path::Path;

use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use serde_json::{Value, json};

/// Annotation that stops the operator from reconciling a short-lived test object.
const PAUSED: (&str, &str) = ("getvpn.dev/reconcile", "paused");
const NAMESPACE: &str = "default";

/// Asserts that the API server reports the `expected` errors for a new object, or for an update of
/// `old`. `path` is the kubeconfig.
pub(super) fn assert_same_errors(
    path: &Path,
    object: &Value,
    old: Option<&Value>,
    expected: &[String],
) {
    let kubeconfig = Kubeconfig::read_from(path).expect("a kubeconfig");
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let result = runtime.block_on(async {
        let client = connect(kubeconfig).await;
        match old {
            None => create(&client, object).await,
            Some(old) => update(&client, old, object).await,
        }
    });
    let causes = result.err().map(causes).unwrap_or_default();
    assert_eq!(causes.len(), expected.len(), "{expected:?}: {causes:?}");
    for error in expected {
        let (field, message) = error.split_once(": ").unwrap_or(("", error));
        assert!(
            causes.iter().any(|cause| cause.starts_with(field) && cause.contains(message)),
            "the API server did not report {error:?}: {causes:?}"
        );
    }
}

async fn connect(kubeconfig: Kubeconfig) -> Client {
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
    let mut config = config.expect("a valid kubeconfig");
    config.proxy_url = None;
    Client::try_from(config).expect("a client")
}

/// Creates the object as a dry run.
async fn create(client: &Client, object: &Value) -> kube::Result<()> {
    dry_run(client, "POST", &collection_path(object), object).await
}

/// Creates `old`, replaces it with `new` as a dry run, and deletes it.
async fn update(client: &Client, old: &Value, new: &Value) -> kube::Result<()> {
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), NAMESPACE, &resource(old));
    let name = old["metadata"]["name"].as_str().expect("a name");
    let stored = serde_json::from_value(with_paused_annotation(old)).expect("an object");
    let created = api.create(&PostParams::default(), &stored).await;
    created.unwrap_or_else(|error| panic!("{old}: {error}"));

    let mut new = with_paused_annotation(new);
    let path = format!("{}/{name}", collection_path(old));
    let result = loop {
        let current = api.get(name).await.expect("the object");
        new["metadata"]["resourceVersion"] = json!(current.metadata.resource_version);
        match dry_run(client, "PUT", &path, &new).await {
            // The operator modified the object concurrently, so retry with the new resource
            // version.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => break result,
        }
    };

    // The operator may have added a finalizer.
    while let Ok(response) = api.delete(name, &DeleteParams::default()).await
        && response.is_left()
    {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    result
}

/// Sends a dry-run request with strict field validation, so that unknown fields are errors as they
/// are with kubectl.
async fn dry_run(client: &Client, method: &str, path: &str, object: &Value) -> kube::Result<()> {
    let request = http::Request::builder()
        .method(method)
        .uri(format!("{path}?dryRun=All&fieldValidation=Strict"))
        .header("content-type", "application/json")
        .body(object.to_string().into_bytes())
        .expect("a request");
    client.request::<Value>(request).await.map(drop)
}

fn resource(object: &Value) -> ApiResource {
    let kind = object["kind"].as_str().expect("a kind");
    ApiResource::from_gvk(&GroupVersionKind::gvk("getvpn.dev", "v1alpha1", kind))
}

fn collection_path(object: &Value) -> String {
    let ApiResource { api_version, plural, .. } = resource(object);
    format!("/apis/{api_version}/namespaces/{NAMESPACE}/{plural}")
}

fn with_paused_annotation(object: &Value) -> Value {
    let mut object = object.clone();
    let (key, value) = PAUSED;
    object["metadata"]["annotations"][key] = json!(value);
    object
}

/// Returns the errors in a response as `field: message`.
fn causes(error: kube::Error) -> Vec<String> {
    let kube::Error::Api(status) = error else {
        panic!("no response from the API server: {error}");
    };
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let causes: Vec<String> = causes
        .filter(|cause| cause.field != "<nil>")
        .map(|cause| format!("{}: {}", cause.field, cause.message))
        .collect();
    if causes.is_empty() { vec![status.message] } else { causes }
}
