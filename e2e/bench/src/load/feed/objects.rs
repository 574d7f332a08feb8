//! Creates the Kubernetes objects for simulated nodes and pods.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use crds::node_member::{PodName, SERVICE_ACCOUNT};
use e2e::cluster::{OPERATOR_NAMESPACE, TOOLS_IMAGE};
use futures::{StreamExt, TryStreamExt, stream};
use kube::Client;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::core::Request;
use serde_json::{Value, json};

use super::TIMEOUT;

pub(super) const PODS_PER_NAMESPACE: u32 = 50;
const PODS_PER_SERVICE: u32 = 10;
const PODS_PER_NODE: u32 = 100;
pub(super) const PARALLEL_REQUESTS: usize = 8;

#[derive(Clone)]
pub(super) struct SimulatedPod {
    pub(super) name: PodName,
    pub(super) address: Ipv4Addr,
    pub(super) node: usize,
    /// The pod's index within its namespace.
    number: u32,
}

pub(super) struct SimulatedCluster {
    pub(super) pods: Vec<SimulatedPod>,
    /// The service account token of each node's agent.
    pub(super) tokens: Vec<String>,
}

impl SimulatedCluster {
    pub(super) async fn create(client: &Client, namespaces: u32) -> Result<Self> {
        let nodes = (namespaces * PODS_PER_NAMESPACE).div_ceil(PODS_PER_NODE);
        let tokens = stream::iter(0..nodes).map(|number| create_node(client, number));
        let tokens = tokens.buffered(PARALLEL_REQUESTS).try_collect().await?;
        let pods = stream::iter(0..namespaces).map(|number| fill_namespace(client, number, nodes));
        let mut pods: Vec<SimulatedPod> = pods.buffered(PARALLEL_REQUESTS).try_concat().await?;
        // Interleave the pods so that consecutive pods are in different namespaces.
        pods.sort_by_key(|pod| pod.number);
        Ok(Self { pods, tokens })
    }

    /// Returns the servers of `pod`: all pods of the next workload, and of one in another namespace.
    pub(super) fn servers_of(&self, pod: &SimulatedPod) -> Vec<Ipv4Addr> {
        let (first, count) = (self.pods[0].address.to_bits(), self.pods.len() as u32);
        let own = (pod.address.to_bits() - first) / PODS_PER_SERVICE;
        let indexes = [own + 1, own / 7]
            .into_iter()
            .flat_map(|it| it * PODS_PER_SERVICE..(it + 1) * PODS_PER_SERVICE);
        indexes.map(|it| Ipv4Addr::from_bits(first + it % count)).collect()
    }

    pub(super) fn pod(&self, number: u32) -> &SimulatedPod {
        &self.pods[number as usize % self.pods.len()]
    }
}

impl SimulatedPod {
    /// Changes the pod's phase and its endpoint, as the kubelet and the EndpointSlice controller
    /// would.
    pub(super) async fn set_running(&self, client: &Client, running: bool) -> Result<()> {
        let PodName { namespace, name, .. } = &self.name;
        let phase = if running { "Running" } else { "Succeeded" };
        set_status(client, namespace, name, json!({ "phase": phase })).await?;
        let (service, index) = (self.number / PODS_PER_SERVICE, self.number % PODS_PER_SERVICE);
        let patch = json!([{ "op": "replace", "path": format!("/endpoints/{index}/conditions/ready"), "value": running }]);
        let mut request = endpoint_slice_api(namespace).patch(
            &format!("app-{service}"),
            &PatchParams::default(),
            &Patch::Merge(patch),
        )?;
        request.headers_mut().insert("content-type", "application/json-patch+json".parse()?);
        client.request_text(request).await?;
        Ok(())
    }
}

fn core_api(namespace: &str, resource: &str) -> Request {
    Request::new(format!("/api/v1/namespaces/{namespace}/{resource}"))
}

fn endpoint_slice_api(namespace: &str) -> Request {
    Request::new(format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"))
}

/// Retries `attempt` until it succeeds or times out, giving the controllers and the operator time
/// to catch up.
async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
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

/// Creates an object unless it exists, and returns it.
async fn create(client: &Client, collection: Request, object: Value) -> Result<Value> {
    let name = object["metadata"]["name"].as_str().context("object has no metadata.name")?;
    retry(async || {
        if let Ok(existing) = client.request(collection.get(name, &Default::default())?).await {
            return Ok(existing);
        }
        Ok(client
            .request(collection.create(&PostParams::default(), serde_json::to_vec(&object)?)?)
            .await?)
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

pub(super) async fn create_protected_namespace(client: &Client, name: &str) -> Result<Value> {
    let object =
        json!({ "metadata": { "name": name, "labels": { "getvpn.dev/injection": "protect" } } });
    create(client, Request::new("/api/v1/namespaces"), object).await
}

/// Creates a node, marks its agent pod as running, and returns a service account token bound to
/// that pod.
async fn create_node(client: &Client, number: u32) -> Result<String> {
    let name = format!("load-{number}");
    let node = json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/os": "linux" } },
        "status": { "capacity": { "cpu": "64", "memory": "64Gi", "pods": "110" } },
    });
    create(client, Request::new("/api/v1/nodes"), node).await?;
    let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
    let agent = retry(async || {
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
        &json!({ "spec": { "audiences": [crds::pod::TOKEN_AUDIENCE], "boundObjectRef": bound } }),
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

async fn fill_namespace(client: &Client, index: u32, nodes: u32) -> Result<Vec<SimulatedPod>> {
    let namespace = format!("load-{index}");
    create_protected_namespace(client, &namespace).await?;
    let mut pods = Vec::new();
    for number in 0..PODS_PER_NAMESPACE {
        let (name, node) = (format!("pod-{number}"), (index + number) % nodes);
        let spec = json!({
            "nodeName": format!("load-{node}"),
            "tolerations": [{ "operator": "Exists" }],
            "containers": [{ "name": "main", "image": TOOLS_IMAGE }],
        });
        // The garbage collector keeps pods whose owner is of an unknown kind.
        let workload = format!("app-{}", number / PODS_PER_SERVICE);
        let owner = json!({ "apiVersion": "example.com/v1", "kind": "App", "name": workload, "uid": workload, "controller": true });
        let object = create(
            client,
            core_api(&namespace, "pods"),
            json!({ "metadata": { "name": name, "ownerReferences": [owner] }, "spec": spec }),
        )
        .await?;
        // RFC 2544 reserves these addresses for benchmarks.
        let address = Ipv4Addr::from_bits(
            Ipv4Addr::new(198, 18, 0, 1).to_bits() + index * PODS_PER_NAMESPACE + number,
        );
        if object["status"]["phase"] != "Running" {
            set_status(client, &namespace, &name, json!({ "phase": "Running", "podIP": address }))
                .await?;
        }
        let uid = object["metadata"]["uid"].as_str().context("pod has no UID")?.to_owned();
        let name = PodName { namespace: namespace.clone(), name, uid };
        pods.push(SimulatedPod { name, address, node: node as usize, number });
    }
    for (service, pods) in pods.chunks(PODS_PER_SERVICE as usize).enumerate() {
        let name = format!("app-{service}");
        // The last two labels make kube-proxy ignore these objects, so that it does not compete for
        // CPU time.
        let labels = json!({
            "kubernetes.io/service-name": name,
            "service.kubernetes.io/service-proxy-name": "none",
            "service.kubernetes.io/headless": "",
        });
        let (metadata, ports) =
            (json!({ "name": name, "labels": labels }), json!([{ "port": 80 }]));
        create(
            client,
            core_api(&namespace, "services"),
            json!({ "metadata": metadata, "spec": { "ports": ports } }),
        )
        .await?;
        let endpoint = |pod: &SimulatedPod| json!({ "addresses": [pod.address], "nodeName": format!("load-{}", pod.node), "conditions": { "ready": true } });
        let endpoints = Vec::from_iter(pods.iter().map(endpoint));
        let slice = json!({ "metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints });
        create(client, endpoint_slice_api(&namespace), slice).await?;
    }
    Ok(pods)
}
