//! The node agent: runs the members of the node's pods and keeps the CNI plugin installed.

use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, thread};

use clap::Args;
use crds::enrolment::NodeLimitation;
use gm_feed::node::{KEY_WAIT_TIMEOUT, Role, Succession};
use gm_sidecar_member::agent_api::{self, Request, Response, Sandbox};
use gm_sidecar_member::kernel::netfilter::conntrack_table::{ConntrackTable, SocketPair};
use gm_sidecar_member::kernel::open_connections;
use gm_sidecar_member::messages;
use gm_sidecar_member::requirements;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::signal::{SigSet, Signal};
use runtime::{lock, log_event};
use serde::Serialize;

use crate::cpu_weight::{AgentCgroup, ok_or_warn};
use crate::error::NodeError;
use crate::installer::CniInstaller;
use crate::members::{self, Members};
use crate::readiness::{self, Readiness};
use crate::worker_supervisor::WorkerSupervisor;
use crate::{ACCEPT_BACKOFF, client_tags, feed_relay, member, state, takeover, uninstall};

const MAX_REQUEST_BYTES: u64 = 64 << 10;
/// Timeout for reading a request, and for the response to [`Request::HandOver`].
const SOCKET_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between installations of the CNI plugin. Prevents a busy loop if another CNI
/// plugin keeps undoing the installation.
const MIN_INSTALL_INTERVAL: Duration = Duration::from_millis(200);
const KERNEL_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const REPLACEMENT_AGENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an old agent tolerates an unreachable replacement after handing over its pods. The old
/// agent then restarts and takes the pods back.
const REPLACEMENT_AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `node-agent`.
#[derive(Args, Clone, Debug)]
pub struct NodeAgentArguments {
    /// CNI configuration directory of the node
    #[arg(long, value_name = "DIRECTORY", default_value = "/etc/cni/net.d")]
    pub network_configurations: PathBuf,
    /// CNI plugin binary directory of the node
    #[arg(long, value_name = "DIRECTORY", default_value = "/opt/cni/bin")]
    pub network_plugins: PathBuf,
    /// Mount point of the node's /sys/fs/cgroup. If set, each member gets the CPU weight of its pod
    #[arg(long, env = "GETVPN_CGROUPS", value_name = "DIRECTORY", requires = "agent_uid")]
    pub cgroups: Option<PathBuf>,
    /// `metadata.uid` of the agent's own pod
    #[arg(long, env = "GETVPN_AGENT_UID", value_name = "UID")]
    pub agent_uid: Option<String>,
    /// CPU request of the agent's own pod
    #[arg(long, env = "GETVPN_AGENT_CPU", value_name = "MILLICORES", default_value_t = 200)]
    pub agent_cpu: u32,
    /// Check whether the running node agent is ready for new pods, then exit
    #[arg(long)]
    pub check: bool,
    /// Run as the child process of a node agent
    #[arg(long, hide = true)]
    pub worker: bool,
}

/// State shared by the agent's threads.
struct Agent {
    members: Members,
    worker: WorkerSupervisor,
    serves_feeds: AtomicBool,
    installer: CniInstaller,
    /// Readiness state. The lock also serializes installation and removal of the CNI plugin.
    readiness: Mutex<Readiness>,
    succession: Mutex<Succession>,
    /// The agent's exit result. Setting it begins the shutdown.
    exit: OnceLock<Result<(), Arc<NodeError>>>,
}

/// The payload of a successful response.
#[derive(Serialize)]
#[serde(untagged)]
enum ResponsePayload {
    Empty,
    Connections(Vec<SocketPair>),
}

/// Runs the agent until it receives SIGTERM or SIGINT, or one of its main threads fails.
pub fn run(arguments: &NodeAgentArguments) -> Result<(), NodeError> {
    // Block the signals before any thread is spawned, so that all threads inherit the mask.
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block().map_err(NodeError::with_operation("block signals"))?;
    let agent = Agent::new(CniInstaller {
        config_directory: arguments.network_configurations.clone(),
        binary_directory: arguments.network_plugins.clone(),
    });
    if let (Some(mount), Some(uid)) = (&arguments.cgroups, &arguments.agent_uid)
        && let Some(cgroup) = ok_or_warn(AgentCgroup::find(mount, uid, arguments.agent_cpu))
    {
        agent.members.set_cgroup(cgroup);
    }
    agent.start()?;
    agent.spawn_critical_thread("signals", move |agent| {
        let signal = signals.wait().map_err(NodeError::with_operation("wait for signals"))?;
        tracing::info!(%signal, "stopping the node agent");
        agent.drain();
        agent.shut_down(Ok(()));
        Ok(())
    });

    let result = agent.exit.wait().clone();
    agent.members.stop_all();
    agent.worker.stop();
    if uninstall::is_uninstalled(|| lock(&agent.succession).role != Role::InCharge) {
        tracing::info!("getvpn was uninstalled; removing the CNI plugin from this node");
        // Wait for any running CNI plugin installation, which holds the `readiness` lock. No new
        // installation starts during shutdown.
        let _readiness = lock(&agent.readiness);
        agent.installer.remove()?;
        state::remove_all_files();
        client_tags::update();
    }
    Ok(result?)
}

impl Agent {
    fn new(installer: CniInstaller) -> Arc<Self> {
        Arc::new(Self {
            members: Members::default(),
            worker: WorkerSupervisor::default(),
            serves_feeds: AtomicBool::new(false),
            installer,
            readiness: Mutex::new(Readiness::new()),
            succession: Mutex::default(),
            exit: OnceLock::new(),
        })
    }

    fn start(self: &Arc<Self>) -> Result<(), NodeError> {
        let directory = state::members_directory();
        gm_sidecar_member::create_private_dir(&directory)
            .map_err(NodeError::with_path(&directory))?;
        let probes = readiness::probe_address()
            .and_then(|address| UnixListener::bind_addr(&address))
            .map_err(NodeError::with_operation("bind the readiness socket"))?;
        self.spawn_critical_thread("readiness", move |agent| {
            accept_loop(&probes, |stream| {
                respond(&stream, agent.check_ready());
                Ok(())
            })
        });

        self.spawn_critical_thread("members", Self::take_over);
        Ok(())
    }

    /// Takes the node over. During a rolling update, the previous agent keeps running until this
    /// one is ready.
    fn take_over(self: &Arc<Self>) -> Result<(), NodeError> {
        self.members.set_limitations(self.wait_for_kernel_features());
        let report = |error| lock(&self.readiness).record_blocked_takeover(error);
        takeover::run(&self.members, report, || self.provide_feeds(), || self.take_charge())?;
        if self.members.is_spawning_disabled() {
            return Ok(());
        }
        members::remove_stale_nat_entries();
        tracing::info!("took over the node's members");
        self.worker.has_all_members.store(true, Ordering::Relaxed);
        // On an inotify error, report not ready but keep running. Exiting would interrupt the
        // members' traffic and would not fix the error.
        if let Err(error) = self.keep_plugin_installed() {
            lock(&self.readiness).record_install(Err(error));
        }
        Ok(())
    }

    /// Blocks until members can run on this node. An administrator may still load a module.
    fn wait_for_kernel_features(&self) -> Vec<NodeLimitation> {
        let mut limitations = loop {
            match requirements::try_features(requirements::Role::Pod) {
                Ok(limitations) => break limitations,
                Err(missing) => lock(&self.readiness).record_blocked_takeover(missing.into()),
            }
            thread::sleep(KERNEL_RETRY_INTERVAL);
        };
        if self.installer.is_config_volatile() {
            limitations.push(NodeLimitation::VolatileCniDirectory);
        }
        let has_redirect = requirements::has_redirect_features();
        tracing::info!(?limitations, has_redirect, "members can run on this node");
        limitations
    }

    /// Retires the previous agent, and serves its sockets.
    fn take_charge(self: &Arc<Self>) -> Result<(), NodeError> {
        lock(&self.succession).role = Role::InCharge;
        let previous = agent_api::call_node_agent::<()>(&Request::HandOver, SOCKET_READ_TIMEOUT);
        if let Err(error) = previous {
            tracing::debug!(%error, "found no previous agent");
        }
        let requests = unlink_and_bind(&agent_api::socket_path())?;
        self.spawn_critical_thread("requests", move |agent| {
            accept_loop(&requests, |stream| {
                let agent = Arc::clone(agent);
                thread::Builder::new().spawn(move || agent.serve_connection(&stream))?;
                Ok(())
            })
        });
        self.serve_feeds()
    }

    /// Serves the feeds unless the previous agent does. A new member cannot start without them,
    /// and an agent of version 0.1 has no relay.
    fn provide_feeds(self: &Arc<Self>) -> Result<(), NodeError> {
        if UnixStream::connect(feed_relay::socket_path()).is_ok() {
            return Ok(());
        }
        self.serve_feeds()
    }

    fn serve_feeds(self: &Arc<Self>) -> Result<(), NodeError> {
        if self.serves_feeds.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let feed_path = feed_relay::socket_path();
        let feeds = unlink_and_bind(&feed_path)?;
        fs::set_permissions(&feed_path, fs::Permissions::from_mode(0o600))
            .map_err(NodeError::with_path(&feed_path))?;
        self.spawn_critical_thread("worker", move |agent| {
            agent.worker.run(&feeds, &agent.members);
            Ok(())
        });
        Ok(())
    }

    /// Runs `task` on a new thread, and shuts the agent down if it fails or panics.
    fn spawn_critical_thread(
        self: &Arc<Self>,
        name: &'static str,
        task: impl FnOnce(&Arc<Self>) -> Result<(), NodeError> + Send + 'static,
    ) {
        let fail = move |agent: &Self, error: NodeError| {
            log_event!(&messages::NODE_THREAD_FAILED, thread = name, %error);
            agent.shut_down(Err(error));
        };
        let agent = Arc::clone(self);
        let spawned = thread::Builder::new().spawn(move || {
            let result = catch_unwind(AssertUnwindSafe(|| task(&agent)));
            if let Err(error) = result.unwrap_or(Err(NodeError::Panicked(name))) {
                fail(&agent, error);
            }
        });
        if let Err(error) = spawned.map_err(NodeError::with_operation("spawn a thread")) {
            fail(self, error);
        }
    }

    /// Keeps the members running until a replacement has taken them over.
    fn drain(&self) {
        lock(&self.succession).expect_replacement(Instant::now());
        while lock(&self.succession).should_drain(Instant::now()) && self.members.serves_any_pod() {
            thread::sleep(REPLACEMENT_AGENT_POLL_INTERVAL);
        }
    }

    /// Begins the shutdown. The first call determines the exit result.
    fn shut_down(&self, result: Result<(), NodeError>) {
        self.exit.get_or_init(|| result.map_err(Arc::new));
    }

    fn check_ready(&self) -> Result<(), NodeError> {
        self.exit.get().cloned().transpose()?;
        let readiness = lock(&self.readiness);
        readiness.check_ready(self.installer.has_config_file(), Instant::now())?;
        self.worker.is_responding().then_some(()).ok_or(NodeError::NoWorker)
    }

    /// Installs the CNI plugin, and reinstalls it whenever the CNI configuration directory changes.
    /// Other CNI plugins may rewrite their files at any time. Fails if the directory cannot be
    /// watched.
    fn keep_plugin_installed(&self) -> Result<(), NodeError> {
        let directory = &self.installer.config_directory;
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC).and_then(|inotify| {
            let events =
                AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_DELETE;
            inotify.add_watch(directory, events)?;
            Ok(inotify)
        });
        loop {
            let mut readiness = lock(&self.readiness);
            if self.members.is_spawning_disabled() {
                return Ok(());
            }
            if !self.installer.has_config_file() {
                readiness.record_missing_config(Instant::now());
            }
            readiness.record_install(self.installer.install());
            drop(readiness);
            thread::sleep(MIN_INSTALL_INTERVAL);
            inotify
                .as_ref()
                .map_err(|error| *error)
                .and_then(Inotify::read_events)
                .map_err(NodeError::with_path(directory))?;
        }
    }

    /// Monitors the newer agent that took over this node's pods, and shuts this agent down if the
    /// newer one disappears, as in a rollback. The kubelet then restarts this agent, which takes
    /// the pods back.
    fn monitor_replacement_agent(&self) {
        let mut last_seen = Instant::now();
        while last_seen.elapsed() < REPLACEMENT_AGENT_TIMEOUT {
            thread::sleep(REPLACEMENT_AGENT_POLL_INTERVAL);
            if UnixStream::connect(agent_api::socket_path()).is_ok() {
                last_seen = Instant::now();
            }
        }
        log_event!(&messages::NODE_SUCCESSOR_LOST);
        self.shut_down(Ok(()));
    }

    /// Reads one request and writes its response.
    fn serve_connection(self: &Arc<Self>, stream: &UnixStream) {
        let result = stream
            .set_read_timeout(Some(SOCKET_READ_TIMEOUT))
            .and_then(|()| agent_api::read_message(stream.take(MAX_REQUEST_BYTES)))
            .map_err(NodeError::InvalidRequest)
            .and_then(|request| self.handle_request(request));
        respond(stream, result);
    }

    fn handle_request(self: &Arc<Self>, request: Request) -> Result<ResponsePayload, NodeError> {
        match request {
            Request::Add(Sandbox { id, .. }) | Request::Check { id } | Request::Remove { id }
                if !state::is_valid_sandbox_id(&id) =>
            {
                return Err(NodeError::InvalidSandboxId(id));
            }
            Request::Add(sandbox) => {
                let member = self.members.add(sandbox)?;
                client_tags::update();
                member.wait_for_keys(Instant::now() + KEY_WAIT_TIMEOUT)?;
            }
            Request::Check { id } => member::check_has_keys(&id)?,
            Request::Remove { id } => self.members.remove(&id),
            Request::PrepareHandOver => lock(&self.succession).expect_replacement(Instant::now()),
            Request::HandOver => {
                lock(&self.succession).role = Role::Replaced;
                self.members.disable_spawning();
                self.spawn_critical_thread("successor", |agent| {
                    agent.monitor_replacement_agent();
                    Ok(())
                });
            }
            Request::AdoptConnections { pod, services, hosts } => {
                let unmoved =
                    members::move_nat_entries(&pod, ConntrackTable::tcp, |node, addresses| {
                        open_connections::take_over_node_nat(node, addresses, &services, &hosts)
                    });
                return unmoved.map(ResponsePayload::Connections);
            }
            Request::AdoptUdpFlows { pod, services } => {
                members::move_nat_entries(&pod, ConntrackTable::udp, |node, addresses| {
                    open_connections::udp_flows::take_over(node, addresses, &services)
                })?;
            }
        }
        Ok(ResponsePayload::Empty)
    }
}

/// Binds a Unix socket at `path`. First deletes any socket file that a previous agent created.
fn unlink_and_bind(path: &Path) -> Result<UnixListener, NodeError> {
    state::remove_file(path)?;
    UnixListener::bind(path).map_err(NodeError::with_path(path))
}

fn accept_loop(listener: &UnixListener, handle: impl Fn(UnixStream) -> io::Result<()>) -> ! {
    loop {
        if let Err(error) = listener.accept().and_then(|(stream, _)| handle(stream)) {
            log_event!(&messages::NODE_ACCEPT_FAILED, %error);
            thread::sleep(ACCEPT_BACKOFF);
        }
    }
}

fn respond(stream: &UnixStream, result: Result<impl Serialize, NodeError>) {
    if let Err(error) = agent_api::write_message(stream, &Response::from(result)) {
        // Log at debug level, because this failure is routine. The previous agent connects to check
        // that we are alive, then disconnects without reading.
        tracing::debug!(%error, "cannot send a response");
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::PathBuf;

    use super::*;
    use test_support::sandboxes::RELEASED_SANDBOX;

    fn agent() -> Arc<Agent> {
        Agent::new(CniInstaller {
            config_directory: PathBuf::new(),
            binary_directory: PathBuf::new(),
        })
    }

    /// Sends `request` to `serve` and returns the raw response.
    fn exchange(request: &str, serve: impl FnOnce(&UnixStream)) -> String {
        let (mut client, server) = UnixStream::pair().expect("sockets");
        client.write_all(request.as_bytes()).expect("written");
        serve(&server);
        drop(server);
        io::read_to_string(client).expect("a response")
    }

    #[test]
    fn successful_responses_keep_their_encoding() {
        let encode = |payload| exchange("", |stream| respond(stream, Ok(payload)));
        assert_eq!(encode(ResponsePayload::Empty), "{\"Ok\":null}\n");
        assert_eq!(encode(ResponsePayload::Connections(Vec::new())), "{\"Ok\":[]}\n");
    }

    #[test]
    fn rejections_keep_their_encoding() {
        let agent = agent();
        agent.members.disable_spawning();
        let send = |request: &str| {
            exchange(&format!("{request}\n"), |stream| agent.serve_connection(stream))
        };
        assert_eq!(
            send(&format!(r#"{{"Add":{RELEASED_SANDBOX}}}"#)),
            "{\"Err\":\"the node agent is being replaced\"}\n"
        );
        assert_eq!(send(r#"{"Check":{"id":"a b"}}"#), "{\"Err\":\"invalid sandbox ID `a b`\"}\n");
        assert!(send(r#""Unknown""#).starts_with(r#"{"Err":"invalid request: "#));
    }

    #[test]
    fn a_main_thread_that_fails_or_panics_shuts_the_agent_down() {
        let failed = agent();
        let panicked = agent();
        failed.spawn_critical_thread("test", |_| Err(NodeError::Interrupted));
        assert!(failed.exit.wait().is_err());
        panicked.spawn_critical_thread("test", |_| panic!("expected by the test"));
        assert!(panicked.exit.wait().is_err());
        let error = panicked.check_ready().expect_err("not ready");
        assert_eq!(error.to_string(), "thread `test` panicked");
    }
}
