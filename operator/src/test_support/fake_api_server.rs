//! An in-memory Kubernetes API server for tests.
//!
//! It stores objects of any kind and rejects writes with a stale UID or resource version. To set
//! the TokenReview response for a token, store an object named after the token.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::body::Bytes;
use axum::extract::Query;
use axum::{Json, Router};
use http::{HeaderMap, Method, StatusCode, Uri};
use kube::Client;
use operator_core::objects::list_utils::array_items;
use serde_json::{Value, json};
use tokio::sync::watch;

/// A fake API server that stores objects and records requests. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct FakeApiServer {
    state: Arc<Mutex<ServerState>>,
    /// The path and content of the object that [`Self::update`] changed last.
    last_update: watch::Sender<(String, Value)>,
}

#[derive(Default)]
struct ServerState {
    objects: BTreeMap<String, Value>,
    revision: u64,
    requests: Vec<String>,
    forbid_owner_changes: bool,
}

type ApiResult = Result<Value, (StatusCode, &'static str)>;

const CONFLICT: ApiResult = Err((StatusCode::CONFLICT, "the object has been modified"));

impl FakeApiServer {
    /// Returns a Kubernetes client connected to this server.
    pub(crate) fn client(&self) -> Client {
        let server = self.clone();
        let response = move |method: Method,
                             uri: Uri,
                             Query(query): Query<BTreeMap<String, String>>,
                             headers: HeaderMap,
                             body: Bytes| {
            let server = server.clone();
            async move {
                if query.get("watch").is_some_and(|watch| watch == "true") {
                    let event = server.next_event(uri.path(), &query["resourceVersion"]).await;
                    return (StatusCode::OK, Json(event));
                }
                let is_merge_patch = headers
                    .get("content-type")
                    .is_some_and(|kind| kind.as_bytes().ends_with(b"merge-patch+json"));
                let response =
                    server.state().handle(&method, uri.path(), &query, is_merge_patch, &body);
                match response {
                    Ok(object) => (StatusCode::OK, Json(object)),
                    Err((code, message)) => {
                        let missing = code == StatusCode::NOT_FOUND;
                        let rejection = json!({
                            "status": "Failure",
                            "code": code.as_u16(),
                            "reason": if missing { "NotFound" } else { "" },
                            "message": message,
                        });
                        (code, Json(rejection))
                    }
                }
            }
        };
        let router: Router = Router::new().fallback(response);
        Client::new(router, "default")
    }

    /// Rejects changes to the owner references of existing objects, as some clusters do for clients
    /// without delete permission.
    pub(crate) fn forbid_owner_changes(&self) {
        self.state().forbid_owner_changes = true;
    }

    /// Creates or recreates an object with a new UID, simulating another client.
    pub(crate) fn put(&self, path: &str, object: Value) -> Value {
        self.state().store(path, object, None)
    }

    /// Changes an existing object, simulating another client. Watches see only these changes.
    pub(crate) fn update(&self, path: &str, object: Value) {
        let uid = object["metadata"]["uid"].clone();
        let object = self.state().store(path, object, Some(uid));
        self.last_update.send_replace((path.to_owned(), object));
    }

    async fn next_event(&self, collection: &str, known_version: &str) -> Value {
        let mut updates = self.last_update.subscribe();
        let update = updates.wait_for(|(path, object)| {
            path.starts_with(collection) && object["metadata"]["resourceVersion"] != known_version
        });
        json!({ "type": "MODIFIED", "object": update.await.expect("`self` has the sender").1 })
    }

    /// Deletes an object, simulating another client.
    pub(crate) fn remove(&self, path: &str) {
        self.state().objects.remove(path).expect("an object");
    }

    /// Returns the object stored at `path`.
    pub(crate) fn get(&self, path: &str) -> Option<Value> {
        self.state().objects.get(path).cloned()
    }

    /// Returns the method and path of each request received since the last call.
    pub(crate) fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state().requests)
    }

    fn state(&self) -> MutexGuard<'_, ServerState> {
        self.state.lock().expect("mutex is not poisoned")
    }
}

impl ServerState {
    fn handle(
        &mut self,
        method: &Method,
        path: &str,
        query: &BTreeMap<String, String>,
        is_merge_patch: bool,
        body: &Bytes,
    ) -> ApiResult {
        self.requests.push(format!("{method} {path}"));
        let path = path.strip_suffix("/status").unwrap_or(path);
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let existing = self.objects.get(path).cloned();
        match *method {
            Method::GET if is_list(path) => Ok(self.list(path, query)),
            Method::GET => existing.ok_or((StatusCode::NOT_FOUND, "there is none")),
            Method::POST if path.ends_with("/tokenreviews") => {
                let token = body["spec"]["token"].as_str().unwrap_or_default();
                let known = self.objects.get(&format!("{path}/{token}"));
                Ok(known.cloned().unwrap_or_else(|| json!({ "status": {} })))
            }
            Method::POST => {
                let name = body["metadata"]["name"].as_str().unwrap_or_default();
                let path = format!("{path}/{name}");
                if self.objects.contains_key(&path) {
                    return CONFLICT;
                }
                Ok(self.store(&path, body, None))
            }
            Method::PATCH => self.patch(path, existing, body, is_merge_patch),
            Method::DELETE => {
                let existing = existing.ok_or((StatusCode::NOT_FOUND, "there is none"))?;
                if body["preconditions"]["uid"] != existing["metadata"]["uid"] {
                    return CONFLICT;
                }
                self.objects.remove(path);
                Ok(json!({ "apiVersion": "v1", "kind": "Status", "status": "Success" }))
            }
            _ => panic!("{method} {path}"),
        }
    }

    fn patch(
        &mut self,
        path: &str,
        existing: Option<Value>,
        body: Value,
        is_merge_patch: bool,
    ) -> ApiResult {
        let Some(existing) = existing else {
            if is_merge_patch {
                return Err((StatusCode::NOT_FOUND, "there is none"));
            }
            // When an apply creates an object, the API server ignores the resource version.
            return if body["metadata"]["uid"].is_null() {
                Ok(self.store(path, body, None))
            } else {
                CONFLICT
            };
        };
        let old = &existing["metadata"];
        let new = &body["metadata"];
        if !new["resourceVersion"].is_null() && new["resourceVersion"] != old["resourceVersion"] {
            return CONFLICT;
        }
        let mut result = existing.clone();
        merge(&mut result, &body);
        if !is_merge_patch {
            let kept = array_items(&old["ownerReferences"]).filter(|owner| {
                array_items(&new["ownerReferences"]).all(|other| other["uid"] != owner["uid"])
            });
            let owners: Vec<Value> =
                kept.chain(array_items(&new["ownerReferences"])).cloned().collect();
            result["metadata"]["ownerReferences"] = json!(owners);
        }
        let owners = &result["metadata"]["ownerReferences"];
        if self.forbid_owner_changes
            && !array_items(owners).eq(array_items(&old["ownerReferences"]))
        {
            return Err((StatusCode::FORBIDDEN, "cannot set an ownerRef"));
        }
        if array_items(owners).filter(|owner| owner["controller"] == true).count() > 1 {
            return Err((StatusCode::UNPROCESSABLE_ENTITY, "only one controller"));
        }
        let uid = old["uid"].clone();
        Ok(self.store(path, result, Some(uid)))
    }

    fn store(&mut self, path: &str, mut object: Value, uid: Option<Value>) -> Value {
        // Resource versions start at 2, as on a real API server.
        self.revision = self.revision.max(1) + 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let new = || json!(format!("uid-{}", self.revision));
        object["metadata"]["uid"] = uid.unwrap_or_else(new);
        self.objects.insert(path.to_owned(), object.clone());
        object
    }

    fn list(&self, path: &str, query: &BTreeMap<String, String>) -> Value {
        let matches_fields = |object: &Value| {
            let selector = query.get("fieldSelector").map_or("", String::as_str);
            let mut terms = selector.split(',').filter_map(|term| term.split_once('='));
            terms.all(|(key, expected)| {
                let field = key.trim_end_matches('!');
                let is_negated = key.ends_with('!');
                let is_equal = match field.split('.').fold(object, |value, key| &value[key]) {
                    Value::Null => ["", "false"].contains(&expected),
                    Value::Bool(value) => expected.parse() == Ok(*value),
                    value => value == expected,
                };
                is_equal != is_negated
            })
        };
        let matches_labels = |object: &Value| {
            let selector = query.get("labelSelector").map_or("", String::as_str);
            let mut required_labels = selector.split(',').filter_map(|pair| pair.split_once('='));
            required_labels.all(|(key, value)| object["metadata"]["labels"][key] == value)
        };
        let found = self.objects.iter().filter(|(object_path, object)| {
            let in_collection =
                object_path.strip_prefix(path).is_some_and(|rest| rest.starts_with('/'));
            in_collection && matches_fields(object) && matches_labels(object)
        });
        json!({
            "apiVersion": "v1",
            "kind": "List",
            "metadata": { "resourceVersion": self.revision.to_string() },
            "items": found.map(|(_, object)| object).collect::<Vec<_>>(),
        })
    }
}

/// Returns whether `path` refers to a collection: `…/namespaces/NAMESPACE/KIND` or
/// `…/VERSION/KIND`.
fn is_list(path: &str) -> bool {
    let within = path.split_once("/namespaces/");
    within.is_none_or(|(_, rest)| rest.matches('/').count() == 1)
}

/// Applies a JSON merge patch (RFC 7396) to `target`.
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().map(|target| target.remove(key));
        } else {
            merge(&mut target[key], value);
        }
    }
}
