//! Simulated node agents. They send the same requests as real agents and their members, using the
//! production client, but do not apply the responses.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use crds::enrolment::{GroupReport, MemberReport};
use crds::feed::{
    ConfigurationWatch, CountedFlow, Flow, IDLE_TIMEOUT, JoinRequest, MAX_RESPONSE_BYTES, Request,
    TrafficCounts, TrafficReport, Treatment, encode,
};
use crds::node_member::{CHANGES, Changes, RunningPods};
use crds::pair_keys::PublicKey;
use crds::v1alpha1::{ExposureReason, FlowDirection};
use e2e::cluster::{Cluster, NODES, OPERATOR_NAMESPACE};
use gm_sidecar_member::pod::feed::reconnect_forever;
use gm_sidecar_member::pod::operator::OperatorClient;
use runtime::json_lines::{self, Sender};
use runtime::lock;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tempfile::TempDir;
use testbed::namespace::run_in;
use tokio::runtime::Handle;

use super::objects::{MAX_PODS, SimulatedCluster, SimulatedPod};
use super::registration::{Registration, register};
use crate::load::fleet::raise_open_file_limit;

/// The interval between a member's flow reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The simulated agents, which run in the network namespace of a real node.
pub(super) struct Agents {
    executor: Handle,
    /// The files of the enrolment ConfigMap.
    files: Value,
    /// By the number of the node.
    agents: Vec<Arc<Agent>>,
}

struct Agent {
    operator: OperatorClient,
    state: Mutex<State>,
    _directory: TempDir,
}

#[derive(Default)]
struct State {
    /// `Some` once the current stream has had its snapshot.
    stream: Option<Sender>,
    snapshots: usize,
    /// By the pod's UID.
    members: HashMap<String, Member>,
}

struct Member {
    key: PublicKey,
    watch: ConfigurationWatch,
    _registration: Registration,
}

/// A [`crds::feed::Response`] without the parts that take long to parse.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Response {
    Snapshot(IgnoredAny),
    Update(IgnoredAny),
    Admitted(IgnoredAny),
    Configured { pod: String, result: Result<Configuration, Value> },
}

#[derive(Deserialize)]
struct Configuration {
    revision: String,
}

impl Agents {
    pub(super) fn start(cluster: &Cluster) -> Result<Self> {
        raise_open_file_limit(MAX_PODS + 1000)?;
        let name = crds::pod::ENROLMENT_CONFIG_MAP;
        let files = cluster.json(&["-n", OPERATOR_NAMESPACE, "configmap", name])?["data"].take();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let executor = runtime.handle().clone();
        let network = e2e_cluster::netns::name_for(&cluster.paths, NODES[0]);
        std::thread::spawn(move || {
            let ended =
                run_in(&network, || runtime.block_on(std::future::pending::<Result<(), _>>()));
            eprintln!("the agents have stopped: {ended:?}");
        });
        Ok(Self { executor, files, agents: Vec::new() })
    }

    /// Starts an agent for each of the `tokens` that has none.
    pub(super) fn add_nodes(&mut self, tokens: &[String]) -> Result<()> {
        for token in &tokens[self.agents.len()..] {
            let directory = tempfile::tempdir()?;
            std::fs::write(directory.path().join(crds::pod::TOKEN_FILE), token)?;
            for (name, text) in self.files.as_object().context("no enrolment files")? {
                std::fs::write(directory.path().join(name), text.as_str().unwrap_or_default())?;
            }
            let agent = Arc::new(Agent {
                operator: OperatorClient::for_agent(directory.path()),
                state: Mutex::default(),
                _directory: directory,
            });
            self.agents.push(Arc::clone(&agent));
            self.executor.spawn(async move {
                let feed = reconnect_forever("cluster", || agent.follow_feed());
                tokio::join!(feed, agent.poll_node(), agent.report_flows())
            });
        }
        Ok(())
    }

    /// Enrols the pod, registers it, and has it join the feed.
    pub(super) async fn start_member(&self, pod: &SimulatedPod) -> Result<()> {
        let agent = Arc::clone(&self.agents[pod.node]);
        let pod = pod.clone();
        let start = async move {
            let registration = register(&agent.operator, &pod).await?;
            let mut key = PublicKey(runtime::entropy::bytes());
            key.0[0] = 2;
            let watch = first_watch(&pod, registration.group_id);
            let member = Member { key, watch, _registration: registration };
            let mut state = lock(&agent.state);
            state.join(&member, false);
            state.members.insert(pod.name.uid, member);
            Ok(())
        };
        self.executor.spawn(start).await?
    }

    pub(super) fn stop_member(&self, pod: &SimulatedPod) {
        let mut state = lock(&self.agents[pod.node].state);
        state.members.remove(&pod.name.uid);
        state.send(&Request::Leave(pod.name.uid.clone()));
    }

    /// Returns how many streams the operator has started so far.
    pub(super) fn count_streams(&self) -> usize {
        self.agents.iter().map(|agent| lock(&agent.state).snapshots).sum()
    }

    /// Sends each member's counts once, spread over their interval. Both ends count each flow.
    pub(super) fn send_traffic(&self, population: &SimulatedCluster) {
        let mut flows = HashMap::<_, Vec<_>>::new();
        for pod in &population.pods {
            for server in population.servers_of(pod) {
                for (own, peer, direction) in [
                    (pod.address, server, FlowDirection::Outbound),
                    (server, pod.address, FlowDirection::Inbound),
                ] {
                    let flow = CountedFlow {
                        direction,
                        peer: Some(peer.into()),
                        protocol: 6,
                        port: 80,
                        ..CountedFlow::overflow(Treatment::Encrypted)
                    };
                    flows.entry(own).or_default().push((flow, 100_000, 0));
                }
            }
        }
        let started = Instant::now();
        for (index, pod) in (1..).zip(&population.pods) {
            let counts = TrafficCounts {
                sends_last: true,
                is_last: false,
                pod: pod.name.uid.clone(),
                flows: flows.remove(&pod.address).unwrap_or_default(),
            };
            lock(&self.agents[pod.node].state).send(&Request::Traffic(counts));
            let due = TrafficCounts::INTERVAL.mul_f64(index as f64 / population.pods.len() as f64);
            std::thread::sleep(due.saturating_sub(started.elapsed()));
        }
    }
}

impl Agent {
    /// Acknowledges each update, and asks for a member's next configuration when it gets one.
    async fn follow_feed(&self) -> std::io::Result<()> {
        lock(&self.state).stream = None;
        let group = format!("{OPERATOR_NAMESPACE}/cluster");
        let stream = self.operator.subscribe(&group, false).await.map_err(std::io::Error::other)?;
        let (sender, outgoing) = json_lines::channel();
        let respond = |response| {
            let state = &mut *lock(&self.state);
            match response {
                Response::Snapshot(_) => {
                    state.stream = Some(sender.clone());
                    state.snapshots += 1;
                    state.send(&Request::Ack);
                    state.members.values().for_each(|member| state.join(member, true));
                }
                Response::Update(_) => state.send(&Request::Ack),
                Response::Admitted(_) => {}
                Response::Configured { pod, result: Ok(configuration) } => {
                    if let Some(member) = state.members.get_mut(&pod) {
                        member.watch.revision = configuration.revision;
                        let watch = Request::Watch(Box::new(member.watch.clone()));
                        state.send(&watch);
                    }
                }
                Response::Configured { pod, result: Err(rejection) } => {
                    if state.members.contains_key(&pod) {
                        eprintln!("pod {pod} gets no configuration: {rejection}");
                    }
                }
            }
            Ok(())
        };
        json_lines::run_stream(stream, outgoing, MAX_RESPONSE_BYTES, IDLE_TIMEOUT, respond).await
    }

    /// Reports three unencrypted flows for each member, as often as a member does.
    async fn report_flows(&self) {
        let flow = |port| Flow {
            reason: ExposureReason::Exception,
            direction: FlowDirection::Inbound,
            peer: [198, 19, 1, 1].into(),
            protocol: 6,
            port,
        };
        loop {
            let pods: Vec<_> = lock(&self.state).members.keys().cloned().collect();
            let interval = REPORT_INTERVAL / (pods.len() as u32 + 1);
            for pod in pods {
                let flows = [53, 8080, 9446].map(|port| (flow(port), 0)).into();
                let report = TrafficReport {
                    pod,
                    flows,
                    supports_held_back: true,
                    ..TrafficReport::default()
                };
                lock(&self.state).send(&Request::Report(report));
                tokio::time::sleep(interval).await;
            }
            tokio::time::sleep(interval).await;
        }
    }

    async fn poll_node(&self) {
        loop {
            let mut running = RunningPods::default();
            running.pods.extend(lock(&self.state).members.values().map(|it| it.watch.pod.clone()));
            let _ = self.operator.post::<Changes>(CHANGES, &running, REPORT_INTERVAL).await;
            // The operator responds at once while pods lack their member.
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
    }
}

impl State {
    /// Without a stream, the request is lost. The next stream starts with all members.
    fn send(&self, request: &Request) {
        if let Some(stream) = &self.stream {
            let _ = stream.try_send(encode(request));
        }
    }

    fn join(&self, member: &Member, confirmed: bool) {
        self.send(&Request::Join(JoinRequest {
            public_key: Some(member.key),
            pod: member.watch.pod.uid.clone(),
            addresses: member.watch.addresses.clone(),
            confirmed,
        }));
        self.send(&Request::Watch(Box::new(member.watch.clone())));
    }
}

fn first_watch(pod: &SimulatedPod, group_id: u32) -> ConfigurationWatch {
    ConfigurationWatch {
        pod: pod.name.clone(),
        addresses: vec![pod.address.into()],
        report: MemberReport {
            version: runtime::version::number().to_owned(),
            enforces_network_policies: true,
            groups: vec![GroupReport { group_id, registered: true, ..GroupReport::default() }],
            ..MemberReport::default()
        },
        supports_pair_keys: true,
        supports_links: true,
        supports_peer_lists: true,
        ..ConfigurationWatch::default()
    }
}
