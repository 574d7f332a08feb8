//! Creates the Kubernetes objects for simulated nodes and pods.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use crds::node_member::{PodName, SERVICE_ACCOUNT};
use e2e::cluster::{OPERATOR_NAMESPACE, TOOLS_IMAGE};
use futures::{StreamExt, TryStreamExt, stream};
use kube::Client;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::Request;
use serde_json::{Value, json};

use super::TIMEOUT;

pub(super) const PLAIN_NAMESPACE: &str = "load-plain";
const PODS_PER_NAMESPACE: usize = 50;
const PODS_PER_SERVICE: usize = 3;
const PODS_PER_NODE: usize = 100;
pub(super) const MAX_PODS: usize = 16_000;
pub(super) const PARALLEL_REQUESTS: usize = 8;
/// RFC 2544 reserves these addresses for benchmarks.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

#[derive(Clone)]
pub(super) struct SimulatedPod {
    pub(super) name: PodName,
    pub(super) address: Ipv4Addr,
    pub(super) node: usize,
    /// The index in [`SimulatedCluster::pods`], which a successor inherits.
    index: usize,
}

#[derive(Default)]
pub(super) struct SimulatedCluster {
    pub(super) pods: Vec<SimulatedPod>,
    /// The service account token of each node's agent.
    pub(super) tokens: Vec<String>,
    /// Number of pods and Services that were created after their namespace was filled.
    additions: usize,
    /// The addresses of replaced pods, oldest first.
    free_addresses: VecDeque<Ipv4Addr>,
    outsider: Option<PodName>,
}

impl SimulatedCluster {
    /// Adds nodes, pods and Services, until the first `namespaces` are filled.
    pub(super) async fn grow(&mut self, client: &Client, namespaces: u32) -> Result<()> {
        let namespaces = namespaces as usize;
        let nodes = self.tokens.len()..(namespaces * PODS_PER_NAMESPACE).div_ceil(PODS_PER_NODE);
        let tokens = stream::iter(nodes.clone()).map(|number| create_node(client, number));
        self.tokens.extend(tokens.buffered(PARALLEL_REQUESTS).try_collect::<Vec<_>>().await?);
        let nodes = if nodes.is_empty() { 0..self.tokens.len() } else { nodes };
        let numbers = stream::iter(self.pods.len() / PODS_PER_NAMESPACE..namespaces);
        let pods = numbers.map(|number| fill_namespace(client, number, &nodes));
        self.pods.extend(pods.buffered(PARALLEL_REQUESTS).try_concat().await?);
        Ok(())
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = String> {
        self.pods.iter().step_by(PODS_PER_NAMESPACE).map(|pod| pod.name.namespace.clone())
    }

    /// Returns the servers of `pod`: ten pods after it, and ten in another namespace.
    pub(super) fn servers_of(&self, pod: &SimulatedPod) -> Vec<Ipv4Addr> {
        let first = [pod.index + 1, pod.index / 7];
        let indexes = first.into_iter().flat_map(|first| first..first + 10);
        indexes.map(|index| self.pods[index % self.pods.len()].address).collect()
    }

    /// Picks a pod, and creates one to replace it. Returns both.
    pub(super) async fn create_successor(
        &mut self,
        client: &Client,
        reuses_address: bool,
    ) -> Result<(SimulatedPod, SimulatedPod)> {
        self.additions += 1;
        let old = self.pods[self.additions * (PODS_PER_NAMESPACE + 1) % self.pods.len()].clone();
        let serial = MAX_PODS + self.additions;
        let mut new = create_pod(client, &old.name.namespace, old.index, serial, old.node).await?;
        if reuses_address {
            new.address = self.free_addresses.pop_front().context("no address has been freed")?;
        }
        Ok((old, new))
    }

    /// Moves the endpoint from `old` to `new`, and deletes `old`.
    pub(super) async fn replace(
        &mut self,
        client: &Client,
        old: &SimulatedPod,
        new: SimulatedPod,
    ) -> Result<()> {
        let namespace = &old.name.namespace;
        let path =
            format!("/endpoints/{}/addresses/0", old.index % PODS_PER_NAMESPACE % PODS_PER_SERVICE);
        let patch = Patch::Merge(json!([{ "op": "replace", "path": path, "value": new.address }]));
        let mut request = endpoint_slice_api(namespace).patch(
            &workload(old.index),
            &PatchParams::default(),
            &patch,
        )?;
        request.headers_mut().insert("content-type", "application/json-patch+json".parse()?);
        client.request_text(request).await?;
        delete_pod(client, &old.name).await?;
        self.free_addresses.push_back(old.address);
        self.pods[old.index] = new;
        Ok(())
    }

    /// Starts a pod that [`set_bypass`] selects, and deletes the one before it.
    pub(super) async fn replace_outsider(&mut self, client: &Client) -> Result<()> {
        self.additions += 1;
        let new = create_pod(client, PLAIN_NAMESPACE, 0, MAX_PODS + self.additions, 0).await?;
        new.set_running(client).await?;
        match self.outsider.replace(new.name) {
            Some(old) => delete_pod(client, &old).await,
            None => Ok(()),
        }
    }

    pub(super) async fn add_service(&mut self, client: &Client) -> Result<()> {
        self.additions += 1;
        create_service(client, &format!("extra-{}", self.additions), &self.pods[..PODS_PER_SERVICE])
            .await
    }
}

impl SimulatedPod {
    /// Writes the pod's status, as the kubelet would.
    pub(super) async fn set_running(&self, client: &Client) -> Result<()> {
        let status = json!({ "phase": "Running", "podIP": self.address });
        set_status(client, &self.name.namespace, &self.name.name, status).await
    }
}

fn workload(index: usize) -> String {
    format!("app-{}", index % PODS_PER_NAMESPACE / PODS_PER_SERVICE)
}

fn core_api(namespace: &str, resource: &str) -> Request {
    Request::new(format!("/api/v1/namespaces/{namespace}/{resource}"))
}

fn group_member_api(namespace: &str) -> Request {
    Request::new(format!("/apis/getvpn.dev/v1alpha1/namespaces/{namespace}/groupmembers"))
}

fn endpoint_slice_api(namespace: &str) -> Request {
    Request::new(format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"))
}

/// Retries `attempt` until it succeeds or times out, giving the controllers and the operator time
/// to catch up.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(500)).await
            }
            result => return result,
        }
    }
}

/// Creates an object, and returns it.
async fn create(client: &Client, collection: Request, object: Value) -> Result<Value> {
    let name = object["metadata"]["name"].as_str().context("object has no metadata.name")?;
    retry(|| async {
        let request = collection.create(&PostParams::default(), serde_json::to_vec(&object)?)?;
        match client.request(request).await {
            // An earlier attempt has timed out.
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                Ok(client.request(collection.get(name, &Default::default())?).await?)
            }
            result => Ok(result?),
        }
    })
    .await
}

async fn set_status(client: &Client, namespace: &str, pod: &str, status: Value) -> Result<()> {
    let patch = Patch::Merge(json!({ "status": status }));
    let request = core_api(namespace, "pods").patch_subresource(
        "status",
        pod,
        &PatchParams::default(),
        &patch,
    )?;
    client.request_text(request).await?;
    Ok(())
}

pub(super) async fn create_namespaces(client: &Client, numbers: Range<u32>) -> Result<()> {
    let create = async |number| create_namespace(client, &format!("load-{number}"), true).await;
    stream::iter(numbers).map(create).buffer_unordered(4 * PARALLEL_REQUESTS).try_collect().await
}

pub(super) async fn create_namespace(
    client: &Client,
    name: &str,
    is_protected: bool,
) -> Result<()> {
    let labels = is_protected.then(|| json!({ "getvpn.dev/injection": "protect" }));
    let object = json!({ "metadata": { "name": name, "labels": labels } });
    create(client, Request::new("/api/v1/namespaces"), object).await?;
    if !is_protected {
        return Ok(());
    }
    // Pods that come earlier would have to take part in a migration.
    let members = group_member_api(name);
    retry(|| async {
        let list: Value = client.request(members.list(&ListParams::default())?).await?;
        let migration = &list["items"][0]["status"]["migration"];
        let is_complete = migration["step"] == "Bidirectional" && migration["from"].is_null();
        ensure!(is_complete, "the namespace {name} is not protected: {migration}");
        Ok(())
    })
    .await
}

/// Creates or deletes a NetworkPolicy that admits the pods of all namespaces.
pub(super) async fn set_policy(client: &Client, namespace: &str, is_present: bool) -> Result<()> {
    let api =
        Request::new(format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"));
    if is_present {
        let spec =
            json!({ "podSelector": {}, "ingress": [{ "from": [{ "namespaceSelector": {} }] }] });
        create(client, api, json!({ "metadata": { "name": "load" }, "spec": spec })).await?;
    } else {
        client.request_text(api.delete("load", &DeleteParams::default())?).await?;
    }
    Ok(())
}

/// Adds or removes an exception for the outsider.
pub(super) async fn set_bypass(client: &Client, namespace: &str, is_present: bool) -> Result<()> {
    let flow = json!({
        "name": "ingress",
        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": PLAIN_NAMESPACE } },
        "podSelector": { "matchLabels": { "app": workload(0) } },
    });
    let patch = Patch::Merge(json!({ "spec": { "bypassPods": is_present.then_some([flow]) } }));
    let request =
        group_member_api(namespace).patch("protected", &PatchParams::default(), &patch)?;
    client.request_text(request).await?;
    Ok(())
}

/// Creates a node, marks its agent pod as running, and returns a service account token bound to
/// that pod.
async fn create_node(client: &Client, number: usize) -> Result<String> {
    let name = format!("load-{number}");
    let node = json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/os": "linux" } },
        "status": { "capacity": { "cpu": "64", "memory": "64Gi", "pods": "110" } },
    });
    create(client, Request::new("/api/v1/nodes"), node).await?;
    let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
    let agent = retry(|| async {
        let pods: Value =
            client.request(core_api(OPERATOR_NAMESPACE, "pods").list(&on_node)?).await?;
        Ok(pods["items"][0]["metadata"]["name"]
            .as_str()
            .context("the node has no agent")?
            .to_owned())
    })
    .await?;
    let running = json!({ "name": "agent", "ready": true, "state": { "running": {} } });
    let status = json!({ "phase": "Running", "podIP": format!("198.19.0.{}", number + 1), "containerStatuses": [running] });
    set_status(client, OPERATOR_NAMESPACE, &agent, status).await?;
    let bound = json!({ "apiVersion": "v1", "kind": "Pod", "name": agent });
    let body = serde_json::to_vec(
        &json!({ "spec": { "audiences": [crds::pod::TOKEN_AUDIENCE], "boundObjectRef": bound, "expirationSeconds": 86_400 } }),
    )?;
    let request = core_api(OPERATOR_NAMESPACE, "serviceaccounts").create_subresource(
        "token",
        SERVICE_ACCOUNT,
        &PostParams::default(),
        body,
    )?;
    let response: Value = client.request(request).await?;
    Ok(response["status"]["token"]
        .as_str()
        .context("the TokenRequest response has no token")?
        .to_owned())
}

async fn fill_namespace(
    client: &Client,
    number: usize,
    nodes: &Range<usize>,
) -> Result<Vec<SimulatedPod>> {
    let namespace = format!("load-{number}");
    let mut pods = Vec::new();
    for index in number * PODS_PER_NAMESPACE..(number + 1) * PODS_PER_NAMESPACE {
        let pod =
            create_pod(client, &namespace, index, index, nodes.start + index % nodes.len()).await?;
        pod.set_running(client).await?;
        pods.push(pod);
    }
    for pods in pods.chunks(PODS_PER_SERVICE) {
        create_service(client, &workload(pods[0].index), pods).await?;
    }
    Ok(pods)
}

/// Creates a pod whose name and address follow from `serial`.
async fn create_pod(
    client: &Client,
    namespace: &str,
    index: usize,
    serial: usize,
    node: usize,
) -> Result<SimulatedPod> {
    let name = format!("pod-{serial}");
    let spec = json!({
        "nodeName": format!("load-{node}"),
        "tolerations": [{ "operator": "Exists" }],
        "automountServiceAccountToken": false,
        "containers": [{ "name": "main", "image": TOOLS_IMAGE }],
    });
    // The garbage collector keeps pods whose owner is of an unknown kind.
    let workload = workload(index);
    let owner = json!({ "apiVersion": "example.com/v1", "kind": "App", "name": workload, "uid": workload, "controller": true });
    let metadata =
        json!({ "name": name, "labels": { "app": workload }, "ownerReferences": [owner] });
    let object = json!({ "metadata": metadata, "spec": spec });
    let object = create(client, core_api(namespace, "pods"), object).await?;
    let uid = object["metadata"]["uid"].as_str().context("pod has no UID")?.to_owned();
    let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + u32::try_from(serial)?);
    Ok(SimulatedPod {
        name: PodName { namespace: namespace.to_owned(), name, uid },
        address,
        node,
        index,
    })
}

async fn delete_pod(client: &Client, pod: &PodName) -> Result<()> {
    let at_once = DeleteParams::default().grace_period(0);
    client.request_text(core_api(&pod.namespace, "pods").delete(&pod.name, &at_once)?).await?;
    Ok(())
}

async fn create_service(client: &Client, name: &str, pods: &[SimulatedPod]) -> Result<()> {
    let namespace = &pods[0].name.namespace;
    // The last two labels make kube-proxy ignore these objects, so that it does not compete for
    // CPU time.
    let labels = json!({
        "kubernetes.io/service-name": name,
        "service.kubernetes.io/service-proxy-name": "none",
        "service.kubernetes.io/headless": "",
    });
    let metadata = json!({ "name": name, "labels": labels });
    let ports = json!([{ "port": 80 }]);
    let service = json!({ "metadata": metadata, "spec": { "ports": ports } });
    create(client, core_api(namespace, "services"), service).await?;
    let endpoint = |pod: &SimulatedPod| json!({ "addresses": [pod.address], "nodeName": format!("load-{}", pod.node), "conditions": { "ready": true } });
    let endpoints: Vec<_> = pods.iter().map(endpoint).collect();
    let slice = json!({ "metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints });
    create(client, endpoint_slice_api(namespace), slice).await.map(drop)
}
