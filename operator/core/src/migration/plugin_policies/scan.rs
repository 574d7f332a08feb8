//! Decides which requests find the policies, and reads the responses.

use std::collections::VecDeque;
use std::net::IpAddr;

use http::Request;
use http::header::ACCEPT;
use serde_json::Value;

use super::dialect::{CILIUM, Dialect};
use super::opening::{self, AppliedOpening};
use super::{PluginPolicies, PluginPolicy, rules, subject};
use crate::objects::list_utils::array_items;

/// Requests the resources of all API groups in one response.
const AGGREGATED_DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const PAGE_SIZE: usize = 200;
const CILIUM_NODES: &str = "ciliumnodes";

/// A search of the cluster. The caller sends each [`Self::next_request`] to the API server.
#[derive(Debug, Default)]
pub struct Scan {
    /// `None` before discovery.
    lists: Option<VecDeque<List>>,
    found: PluginPolicies,
}

#[derive(Debug)]
struct List {
    group: String,
    version: String,
    plural: String,
    continue_token: String,
}

impl List {
    fn resource(&self) -> String {
        format!("{}.{}", self.plural, self.group)
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns whether a resource may filter the traffic between pods, and is not Kubernetes's own.
fn is_policy(group: &str, plural: &str) -> bool {
    plural.ends_with("networkpolicies")
        && !matches!(
            group,
            // Antrea's copies of other policies, and the policies for Multus's extra interfaces.
            "networking.k8s.io" | "controlplane.antrea.io" | "k8s.cni.cncf.io"
        )
        // Calico only logs what a staged policy would do.
        && !plural.starts_with("staged")
}

impl Scan {
    /// Returns `None` once the scan is complete.
    pub fn next_request(&self) -> Option<Request<Vec<u8>>> {
        let request = match &self.lists {
            None => Request::get("/apis").header(ACCEPT, AGGREGATED_DISCOVERY),
            Some(lists) => {
                let list = lists.front()?;
                Request::get(format!(
                    "/apis/{}/{}/{}?limit={PAGE_SIZE}&continue={}",
                    list.group, list.version, list.plural, list.continue_token
                ))
            }
        };
        request.body(Vec::new()).ok()
    }

    /// Handles the response to [`Self::next_request`].
    pub fn handle_response(&mut self, page: &Value) {
        let Some(lists) = &mut self.lists else {
            return self.handle_discovery(page);
        };
        let Some(mut list) = lists.pop_front() else {
            return;
        };
        for object in array_items(&page["items"]) {
            self.found.add_object(&list, object);
        }
        list.continue_token = text(&page["metadata"]["continue"]);
        if !list.continue_token.is_empty() {
            lists.push_front(list);
        }
    }

    /// Handles an HTTP error status in response to [`Self::next_request`]. Returns whether the scan
    /// can continue.
    pub fn handle_error_status(&mut self, code: u16) -> bool {
        if code == 404 {
            self.handle_response(&Value::Null);
            return true;
        }
        let Some(list) = self.lists.as_mut().and_then(VecDeque::pop_front) else {
            return false;
        };
        self.found.add_unreadable(&list);
        true
    }

    fn handle_discovery(&mut self, response: &Value) {
        let groups = array_items(&response["items"]);
        let mut lists = VecDeque::new();
        for entry in groups.clone() {
            let group = text(&entry["metadata"]["name"]);
            // Calico's API server only shows the objects of its CRDs again.
            let crds = format!("crd.{group}");
            let is_view = groups.clone().any(|other| other["metadata"]["name"] == crds);
            // The preferred version comes first.
            for version in array_items(&entry["versions"]) {
                if version["freshness"] == "Stale" && Dialect::find(&group).is_some() && !is_view {
                    self.found.unreadable.push(group.clone());
                }
                for resource in array_items(&version["resources"]) {
                    let list = List {
                        group: group.clone(),
                        version: text(&version["version"]),
                        plural: text(&resource["resource"]),
                        continue_token: String::new(),
                    };
                    let is_wanted = is_policy(&group, &list.plural) && !is_view
                        || (group == CILIUM && list.plural == CILIUM_NODES);
                    let served = &mut self.found.served;
                    if (is_wanted || Dialect::find(&group).is_some())
                        && !served.contains_key(&list.resource())
                    {
                        served.insert(list.resource(), list.version.clone());
                        lists.extend(is_wanted.then_some(list));
                    }
                }
            }
        }
        self.lists = Some(lists);
    }

    pub fn finish(mut self) -> PluginPolicies {
        for list in self.lists.iter().flatten() {
            self.found.add_unreadable(list);
        }
        self.found
    }
}

impl PluginPolicies {
    fn add_unreadable(&mut self, list: &List) {
        match Dialect::find(&list.group) {
            _ if list.plural == CILIUM_NODES => {}
            Some(_) => self.unreadable.push(list.resource()),
            None => self.unknown.push(list.resource()),
        }
    }

    fn add_object(&mut self, list: &List, object: &Value) {
        let name = text(&object["metadata"]["name"]);
        let dialect = Dialect::find(&list.group);
        if list.plural == CILIUM_NODES {
            let addresses = array_items(&object["spec"]["addresses"])
                .filter(|address| address["type"] == "CiliumInternalIP")
                .filter_map(|address| address["ip"].as_str()?.parse::<IpAddr>().ok());
            self.node_addresses.insert(name, addresses.collect());
        } else if let Some(applied) = dialect.zip(opening::parse_annotations(object)) {
            let (dialect, (group, namespaces)) = applied;
            self.openings.push(AppliedOpening { dialect, group, namespaces });
        } else {
            self.policies.push(PluginPolicy {
                resource: list.resource(),
                namespace: object["metadata"]["namespace"].as_str().map(str::to_owned),
                name,
                dialect,
                subjects: subject::parse(dialect, object),
                is_layer_7: rules::has_layer_7_rules(dialect, object),
                uniform: rules::find_uniform(dialect, object),
            });
        }
    }
}
