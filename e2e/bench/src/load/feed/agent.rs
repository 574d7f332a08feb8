//! Simulated node agents. They send the same requests as real agents and their members, using the
//! production client, but do not apply the responses.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use anyhow::{Context, Result};
use crds::enrolment::{GroupReport, MemberReport};
use crds::feed::{
    ConfigurationWatch, CountedFlow, Flow, IDLE_TIMEOUT, JoinRequest, MAX_RESPONSE_BYTES, Request,
    Response, TrafficCounts, TrafficReport, Treatment, encode,
};
use crds::node_member::{CHANGES, Changes, RunningPods};
use crds::v1alpha1::{ExposureReason, FlowDirection};
use e2e::cluster::{Cluster, NODES, OPERATOR_NAMESPACE};
use gm_sidecar_member::pod::operator::OperatorClient;
use runtime::json_lines::{self, SendQueueReceiver, Sender};
use tempfile::TempDir;
use testbed::namespace::run_in;
use tokio::task::JoinSet;

use super::objects::{SimulatedCluster, SimulatedPod};

/// The interval between a member's flow reports. Member startup is also spread over this period.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The running simulated agents, indexed by node. All agents stop if a feed closes.
pub(super) struct Agents(Vec<(Sender, TempDir)>);

impl Agents {
    /// Sends each member's counts once, spread over their interval. Both ends count each flow.
    pub(super) fn send_traffic(&self, population: &SimulatedCluster) -> Result<()> {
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
        for pod in &population.pods {
            let counts = TrafficCounts {
                sends_last: true,
                is_last: false,
                pod: pod.name.uid.clone(),
                flows: flows.remove(&pod.address).unwrap_or_default(),
            };
            self.0[pod.node].0.try_send(encode(&Request::Traffic(counts)))?;
            std::thread::sleep(TrafficCounts::INTERVAL / population.pods.len() as u32);
        }
        Ok(())
    }

    /// Notifies the operator that a pod's member has started or stopped.
    pub(super) fn announce(&self, pod: &SimulatedPod, running: bool) -> Result<()> {
        let send = |request| {
            let sent = self.0[pod.node].0.try_send(encode(&request));
            sent.context("the agents have stopped")
        };
        if running {
            send(join_request(pod, false))?;
            send(Request::Watch(Box::new(first_watch(pod))))
        } else {
            send(Request::Leave(pod.name.uid.clone()))
        }
    }
}

fn join_request(pod: &SimulatedPod, confirmed: bool) -> Request {
    Request::Join(JoinRequest {
        public_key: None,
        pod: pod.name.uid.clone(),
        addresses: vec![pod.address.into()],
        confirmed,
    })
}

/// Starts the agents in the network namespace of a real node. Returns once their members have
/// started and reached a steady state.
pub(super) fn start(cluster: &Cluster, population: &SimulatedCluster) -> Result<Agents> {
    let files =
        cluster.json(&["-n", OPERATOR_NAMESPACE, "configmap", crds::pod::ENROLMENT_CONFIG_MAP])?;
    let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut agents, mut tasks) = (Vec::new(), JoinSet::new());
    for (node, token) in population.tokens.iter().enumerate() {
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join(crds::pod::TOKEN_FILE), token)?;
        for (name, text) in
            files["data"].as_object().context("the enrolment ConfigMap has no data")?
        {
            std::fs::write(directory.path().join(name), text.as_str().unwrap_or_default())?;
        }
        let (operator, (sender, outgoing)) =
            (OperatorClient::for_agent(directory.path()), json_lines::channel());
        let (mut running, mut watches) = (RunningPods::default(), HashMap::new());
        let _entered = executor.enter();
        for (index, pod) in population.pods.iter().enumerate().filter(|(_, it)| it.node == node) {
            sender.try_send(encode(&join_request(pod, true)))?;
            running.pods.push(pod.name.clone());
            let delay = REPORT_INTERVAL.mul_f64(index as f64 / population.pods.len() as f64);
            watches.insert(pod.name.uid.clone(), first_watch(pod));
            tasks.spawn(run_member(sender.clone(), first_watch(pod), delay));
        }
        tasks.spawn(poll_node(operator.clone(), running));
        tasks.spawn(follow_feed(operator, sender.clone(), outgoing, watches));
        agents.push((sender, directory));
    }
    let network = e2e_cluster::netns::name_for(&cluster.paths, NODES[0]);
    // This directory is removed at the end of the run. If it still exists when a task exits, the
    // exit was unexpected.
    let files = agents[0].1.path().to_owned();
    std::thread::spawn(move || {
        let ended = run_in(&network, || Ok(executor.block_on(tasks.join_next())));
        if files.exists() {
            eprintln!("the agents have stopped: {ended:?}");
        }
    });
    std::thread::sleep(2 * REPORT_INTERVAL);
    Ok(Agents(agents))
}

/// Acknowledges each update, and renews a member's entry in `watches` when it gets a configuration.
async fn follow_feed(
    operator: OperatorClient,
    sender: Sender,
    outgoing: SendQueueReceiver,
    watches: HashMap<String, ConfigurationWatch>,
) -> Result<()> {
    let stream = operator.subscribe(&format!("{OPERATOR_NAMESPACE}/cluster"), false).await?;
    let respond = |response| {
        let request = match response {
            Response::Admitted { .. } => return Ok(()),
            Response::Snapshot(_) | Response::Update(_) => Request::Ack,
            Response::Configured { pod, result } => match result {
                Ok(configuration) => Request::Watch(Box::new(ConfigurationWatch {
                    revision: configuration.revision,
                    ..watches[&pod].clone()
                })),
                Err(rejection) => {
                    eprintln!("pod {pod} gets no configuration: {}", rejection.message);
                    return Ok(());
                }
            },
        };
        sender.try_send(encode(&request)).map_err(io::Error::other)
    };
    Ok(json_lines::run_stream(stream, outgoing, MAX_RESPONSE_BYTES, IDLE_TIMEOUT, respond).await?)
}

/// Requests a member's first configuration after `delay`. Then reports three unencrypted flows as
/// often as a member does.
async fn run_member(sender: Sender, watch: ConfigurationWatch, delay: Duration) -> Result<()> {
    let flow = |port| Flow {
        reason: ExposureReason::Exception,
        direction: FlowDirection::Inbound,
        peer: [198, 19, 1, 1].into(),
        protocol: 6,
        port,
    };
    let flows = [53, 8080, 9446].map(|port| (flow(port), 0)).into();
    let line = encode(&Request::Report(TrafficReport {
        pod: watch.pod.uid.clone(),
        flows,
        ..TrafficReport::default()
    }));
    tokio::time::sleep(delay).await;
    sender.try_send(encode(&Request::Watch(Box::new(watch))))?;
    loop {
        sender.try_send(line.clone())?;
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

async fn poll_node(operator: OperatorClient, running: RunningPods) -> Result<()> {
    loop {
        if let Err(error) = operator.post::<Changes>(CHANGES, &running, REPORT_INTERVAL).await {
            eprintln!("{error}; retrying");
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }
}

fn first_watch(pod: &SimulatedPod) -> ConfigurationWatch {
    ConfigurationWatch {
        pod: pod.name.clone(),
        addresses: vec![pod.address.into()],
        report: MemberReport {
            version: runtime::version::number().to_owned(),
            enforces_network_policies: true,
            groups: vec![GroupReport { registered: true, ..GroupReport::default() }],
            ..MemberReport::default()
        },
        ..ConfigurationWatch::default()
    }
}
