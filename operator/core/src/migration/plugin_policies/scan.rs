//! Decides which requests find the policies, and reads the responses.

use std::collections::VecDeque;

use http::Request;
use serde_json::Value;

use super::subject::{self, items};
use super::{PluginPolicies, PluginPolicy};
use crate::rbac::PLUGIN_POLICY_RESOURCES;

const DISCOVERY_PATH: &str = "/apis";
const PAGE_SIZE: usize = 200;

/// A search of the cluster. The caller sends each [`Self::next_request`] to the API server.
#[derive(Debug, Default)]
pub struct Scan {
    /// `None` before discovery.
    lists: Option<VecDeque<List>>,
    found: PluginPolicies,
}

#[derive(Debug)]
struct List {
    group: &'static str,
    plural: &'static str,
    /// The versions of the API group that are left to try. Each serves only some resources.
    versions: VecDeque<String>,
    continue_token: String,
}

impl Scan {
    /// Returns `None` once the scan is complete.
    pub fn next_request(&self) -> Option<Request<Vec<u8>>> {
        Request::get(self.next_path()?).body(Vec::new()).ok()
    }

    fn next_path(&self) -> Option<String> {
        let Some(lists) = &self.lists else {
            return Some(DISCOVERY_PATH.to_owned());
        };
        let list = lists.front()?;
        Some(format!(
            "/apis/{}/{}/{}?limit={PAGE_SIZE}&continue={}",
            list.group,
            list.versions.front()?,
            list.plural,
            list.continue_token
        ))
    }

    /// Handles the response to [`Self::next_request`]. Fails if the API server is unavailable.
    pub fn handle_response(&mut self, response: kube::Result<Value>) -> kube::Result<()> {
        let response = match response {
            Err(kube::Error::Api(status)) => Err(status),
            other => Ok(other?),
        };
        let Some(lists) = &mut self.lists else {
            let groups = response.or_else(|it| match it.code {
                404 => Ok(Value::Null),
                _ => Err(kube::Error::Api(it)),
            })?;
            self.handle_discovery(&groups);
            return Ok(());
        };
        let Some(mut list) = lists.pop_front() else {
            return Ok(());
        };
        let resource = format!("{}.{}", list.plural, list.group);
        let has_more = match response {
            Ok(page) => {
                let text = |it: &Value| it.as_str().map(str::to_owned);
                let policies = items(&page["items"]).map(|it| PluginPolicy {
                    resource: resource.clone(),
                    namespace: text(&it["metadata"]["namespace"]),
                    name: text(&it["metadata"]["name"]).unwrap_or_default(),
                    subjects: subject::parse(list.group, it),
                });
                self.found.policies.extend(policies);
                list.continue_token = text(&page["metadata"]["continue"]).unwrap_or_default();
                !list.continue_token.is_empty()
            }
            Err(status) if status.code == 404 => {
                list.versions.pop_front();
                !list.versions.is_empty()
            }
            Err(_) => {
                self.found.unreadable.push(resource);
                false
            }
        };
        if has_more {
            lists.push_front(list);
        }
        Ok(())
    }

    fn handle_discovery(&mut self, response: &Value) {
        let find = |name: &str| items(&response["groups"]).find(|it| it["name"] == name);
        self.found.has_cilium = find(subject::CILIUM).is_some();
        let mut lists = VecDeque::new();
        for (group, plurals) in PLUGIN_POLICY_RESOURCES {
            let versions = find(group)
                .into_iter()
                .flat_map(|it| items(&it["versions"]));
            let versions = versions.filter_map(|it| Some(it["version"].as_str()?.to_owned()));
            let versions = VecDeque::from_iter(versions);
            // Calico's API server only shows the objects of its CRDs again.
            if versions.is_empty() || find(&format!("crd.{group}")).is_some() {
                continue;
            }
            lists.extend(plurals.iter().map(|plural| List {
                group,
                plural,
                versions: versions.clone(),
                continue_token: String::new(),
            }));
        }
        self.lists = Some(lists);
    }

    pub fn finish(mut self) -> PluginPolicies {
        let unfinished = self.lists.iter().flatten();
        (self.found.unreadable).extend(unfinished.map(|it| format!("{}.{}", it.plural, it.group)));
        self.found
    }
}
