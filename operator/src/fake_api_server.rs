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
use serde_json::{Value, json};

/// A fake API server that stores objects and records requests. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct ApiServer {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Value>,
    revision: u64,
    requests: Vec<String>,
    owners_are_fixed: bool,
}

type Answer = Result<Value, (StatusCode, &'static str)>;

const CONFLICT: Answer = Err((StatusCode::CONFLICT, "the object has been modified"));

impl ApiServer {
    /// Returns a Kubernetes client connected to this server.
    pub(crate) fn client(&self) -> Client {
        let server = self.clone();
        let answer = move |method: Method,
                           uri: Uri,
                           Query(query): Query<BTreeMap<String, String>>,
                           headers: HeaderMap,
                           body: Bytes| {
            let server = server.clone();
            async move {
                if query.get("watch").is_some_and(|watch| watch == "true") {
                    std::future::pending::<()>().await;
                }
                let merges = headers
                    .get("content-type")
                    .is_some_and(|kind| kind.as_bytes().ends_with(b"merge-patch+json"));
                let answer = server
                    .state()
                    .answer(&method, uri.path(), &query, merges, &body);
                match answer {
                    Ok(object) => (StatusCode::OK, Json(object)),
                    Err((code, message)) => {
                        let missing = code == StatusCode::NOT_FOUND;
                        let refusal = json!({
                            "status": "Failure",
                            "code": code.as_u16(),
                            "reason": if missing { "NotFound" } else { "" },
                            "message": message,
                        });
                        (code, Json(refusal))
                    }
                }
            }
        };
        let router: Router = Router::new().fallback(answer);
        Client::new(router, "default")
    }

    /// Rejects changes to the owner references of existing objects, as some clusters do for clients
    /// without delete permission.
    pub(crate) fn fix_owners(&self) {
        self.state().owners_are_fixed = true;
    }

    /// Creates or recreates an object with a new UID, simulating another client.
    pub(crate) fn put(&self, path: &str, object: Value) -> Value {
        self.state().store(path, object, None)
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
    pub(crate) fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state().requests)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex is not poisoned")
    }
}

impl State {
    fn answer(
        &mut self,
        method: &Method,
        path: &str,
        query: &BTreeMap<String, String>,
        merges: bool,
        body: &Bytes,
    ) -> Answer {
        self.requests.push(format!("{method} {path}"));
        let path = path.strip_suffix("/status").unwrap_or(path);
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let present = self.objects.get(path).cloned();
        match *method {
            Method::GET if is_list(path) => Ok(self.list(path, query)),
            Method::GET => present.ok_or((StatusCode::NOT_FOUND, "there is none")),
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
            Method::PATCH => self.patch(path, present, body, merges),
            Method::DELETE => {
                let present = present.ok_or((StatusCode::NOT_FOUND, "there is none"))?;
                if body["preconditions"]["uid"] != present["metadata"]["uid"] {
                    return CONFLICT;
                }
                self.objects.remove(path);
                Ok(json!({ "apiVersion": "v1", "kind": "Status", "status": "Success" }))
            }
            _ => panic!("{method} {path}"),
        }
    }

    fn patch(&mut self, path: &str, present: Option<Value>, body: Value, merges: bool) -> Answer {
        let Some(present) = present else {
            if merges {
                return Err((StatusCode::NOT_FOUND, "there is none"));
            }
            // When an apply creates an object, the API server ignores the resource version.
            return match body["metadata"]["uid"].is_null() {
                true => Ok(self.store(path, body, None)),
                false => CONFLICT,
            };
        };
        let (old, new) = (&present["metadata"], &body["metadata"]);
        if !new["resourceVersion"].is_null() && new["resourceVersion"] != old["resourceVersion"] {
            return CONFLICT;
        }
        let mut result = present.clone();
        merge(&mut result, &body);
        if !merges {
            let kept = list(&old["ownerReferences"]).filter(|owner| {
                list(&new["ownerReferences"]).all(|other| other["uid"] != owner["uid"])
            });
            let owners: Vec<Value> = kept.chain(list(&new["ownerReferences"])).cloned().collect();
            result["metadata"]["ownerReferences"] = json!(owners);
        }
        let owners = &result["metadata"]["ownerReferences"];
        if self.owners_are_fixed && !list(owners).eq(list(&old["ownerReferences"])) {
            return Err((StatusCode::FORBIDDEN, "cannot set an ownerRef"));
        }
        if list(owners)
            .filter(|owner| owner["controller"] == true)
            .count()
            > 1
        {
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
        let named = query.get("fieldSelector").map(|selector| {
            let name = selector.strip_prefix("metadata.name=").unwrap_or_default();
            format!("{path}/{name}")
        });
        let labelled = |object: &Value| {
            let selector = query.get("labelSelector").map_or("", String::as_str);
            let mut wanted = selector.split(',').filter_map(|pair| pair.split_once('='));
            wanted.all(|(key, value)| object["metadata"]["labels"][key] == value)
        };
        let found = self.objects.iter().filter(|(at, object)| {
            let here = at
                .strip_prefix(path)
                .is_some_and(|rest| rest.starts_with('/'));
            here && named.as_ref().is_none_or(|named| named == *at) && labelled(object)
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

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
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
