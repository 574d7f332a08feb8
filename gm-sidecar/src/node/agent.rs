//! The agent of a node: runs the members of its pods, and keeps the network plugin in its place.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use runtime::lock;
use serde_json::{Value, json};

use super::installer::Chain;
use super::member::{self, KEYS};
use super::members::Members;
use super::{
    Answer, DIRECTORY, Request, Sandbox, ask, feed, is_id, member_directories, running_pods,
    socket, uninstall,
};
use crate::cli::NodeAgentArguments;
use crate::pod::feed::agent_socket;

/// Longest request.
const LONGEST: u64 = 64 << 10;
/// How long a question, or the answer to a simple one, may take to arrive.
const PATIENCE: Duration = Duration::from_secs(5);
/// Least time between two looks at the network configurations: another plugin may undo ours each time.
const CALM: Duration = Duration::from_millis(200);

/// How long the next agent may be away before this one takes its place again.
const ABANDONED: Duration = Duration::from_secs(3);

/// The agent is not ready while its configuration was removed twice within this time.
const REMOVAL_WINDOW: Duration = Duration::from_secs(60);
const REMOVED: &str =
    "another program removes getvpn's CNI configuration; with Cilium, set `cni.exclusive=false`";

/// What all threads share.
struct Agent {
    members: Members,
    /// Whether the plugin is in its place. Not before the members of the agent before are taken over.
    chain: Mutex<Answer>,
    /// When another program last removed our configuration, and the time before that.
    removals: Mutex<[Option<Instant>; 2]>,
    /// Whether the next agent has come.
    is_replaced: AtomicBool,
}

/// Returns the socket for the readiness probe. Two agents share the node's network during an upgrade, but not a PID namespace.
fn readiness() -> io::Result<SocketAddr> {
    let namespace = fs::read_link("/proc/self/ns/pid")?;
    SocketAddr::from_abstract_name(format!("getvpn-node-agent-{}", namespace.display()))
}

/// Asks the agent of this pod whether pods can start.
pub fn check() -> Result<(), String> {
    let asked = || -> io::Result<Answer> {
        let stream = UnixStream::connect_addr(&readiness()?)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(serde_json::from_reader(stream)?)
    };
    asked().unwrap_or_else(|error| Err(format!("the agent does not answer: {error}")))
}

/// Runs until it is told to end.
/// Errors: What keeps it from starting.
pub fn run(arguments: &NodeAgentArguments) -> Result<(), String> {
    // Before there is another thread: all of them leave these signals to the wait below.
    let ends = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    ends.thread_block().map_err(|error| error.to_string())?;
    let chain = Chain {
        configurations: arguments.network_configurations.clone(),
        programs: arguments.network_plugins.clone(),
    };
    let agent = Agent::start(&chain).map_err(|error| format!("{DIRECTORY}: {error}"))?;
    let signal = ends.wait().map_err(|error| error.to_string())?;
    tracing::info!(%signal, "the agent stops");
    agent.members.end_all();
    if uninstall::is_removed(|| agent.is_replaced.load(Ordering::Relaxed)) {
        tracing::info!("getvpn is uninstalled: removing the network plugin from this node");
        // Held to the end: the plugin is not installed again.
        let _installing = lock(&agent.chain);
        chain.remove()?;
        for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
            let _ = fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()));
        }
    }
    Ok(())
}

/// Stops this agent once the one that replaced it is gone, as when an upgrade is undone half way. The kubelet starts it again, and it
/// takes the members back.
fn stop_without_successor() {
    let mut answered = Instant::now();
    while answered.elapsed() < ABANDONED {
        std::thread::sleep(CALM);
        if UnixStream::connect(socket()).is_ok() {
            answered = Instant::now();
        }
    }
    tracing::warn!("the agent that replaced this one is gone; restarting");
    let _ = kill(Pid::this(), Signal::SIGTERM);
}

impl Agent {
    fn start(chain: &Chain) -> io::Result<Arc<Self>> {
        crate::private_directory(&member_directories())?;
        let agent = Arc::new(Self {
            members: Members::default(),
            chain: Mutex::new(Err("the agent takes over the node's members".to_owned())),
            removals: Mutex::default(),
            is_replaced: AtomicBool::new(false),
        });
        let probes = UnixListener::bind_addr(&readiness()?)?;
        let probed = chain.clone();
        agent.beside(move |agent| {
            for stream in probes.incoming().flatten() {
                let _ = serde_json::to_writer(stream, &agent.ready(&probed));
            }
        });
        // While nodes get a new agent, the one before runs until this one is ready.
        let has_predecessor = ask::<()>(&Request::HandOver, PATIENCE).is_ok();
        let _ = fs::remove_file(socket());
        let listener = UnixListener::bind(socket())?;
        agent.beside(move |agent| {
            for stream in listener.incoming().flatten() {
                agent.beside(|agent| agent.answer(stream));
            }
        });
        let _ = fs::remove_file(agent_socket());
        let feeds = UnixListener::bind(agent_socket())?;
        fs::set_permissions(agent_socket(), fs::Permissions::from_mode(0o600))?;
        std::thread::spawn(move || {
            if let Err(error) = feed::serve(feeds) {
                tracing::error!(%error, "cannot relay the operator's feed; restarting");
                let _ = kill(Pid::this(), Signal::SIGTERM);
            }
        });
        let chain = chain.clone();
        agent.beside(move |agent| {
            agent.members.take_over(has_predecessor);
            agent.beside(move |agent| agent.keep(&chain));
            if let Err(error) = running_pods::follow(&agent.members) {
                tracing::error!(%error, "running pods cannot join or leave");
            }
        });
        Ok(agent)
    }

    /// Returns whether the runtime would call the plugin for a pod that starts now.
    fn ready(&self, chain: &Chain) -> Answer {
        lock(&self.chain).clone()?;
        if self.is_removed_repeatedly() || !chain.is_configured() {
            return Err(REMOVED.to_owned());
        }
        Ok(())
    }

    fn is_removed_repeatedly(&self) -> bool {
        lock(&self.removals)[1].is_some_and(|at| at.elapsed() < REMOVAL_WINDOW)
    }

    fn record_removal(&self) {
        let reported = self.is_removed_repeatedly();
        let mut removals = lock(&self.removals);
        *removals = [Some(Instant::now()), removals[0]];
        drop(removals);
        if !reported && self.is_removed_repeatedly() {
            tracing::warn!(fault = REMOVED, "cannot install the network plugin");
        }
    }

    /// Does something on a thread of its own.
    fn beside(self: &Arc<Self>, work: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let agent = Arc::clone(self);
        std::thread::spawn(move || work(&agent));
    }

    /// Keeps the plugin in its place: other plugins write their configurations when they please.
    fn keep(&self, chain: &Chain) {
        let changes = Inotify::init(InitFlags::IN_CLOEXEC).and_then(|changes| {
            let about =
                AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_DELETE;
            changes.add_watch(&chain.configurations, about)?;
            Ok(changes)
        });
        loop {
            let mut known = lock(&self.chain);
            if self.members.is_closed() {
                return;
            }
            if known.is_ok() && !chain.is_configured() {
                self.record_removal();
            }
            let installed = chain.install();
            match &installed {
                Ok(()) if known.is_err() => tracing::info!("the network plugin is installed"),
                Err(fault) if *known != installed => {
                    tracing::warn!(fault, "cannot install the network plugin");
                }
                _ => {}
            }
            *known = installed;
            drop(known);
            std::thread::sleep(CALM);
            let seen = match &changes {
                Ok(changes) => changes.read_events().map(drop),
                Err(error) => Err(*error),
            };
            if let Err(error) = seen {
                *lock(&self.chain) = Err(format!("{}: {error}", chain.configurations.display()));
                return;
            }
        }
    }

    fn answer(&self, mut stream: UnixStream) {
        let asked = stream.set_read_timeout(Some(PATIENCE)).and_then(|()| {
            let mut line = String::new();
            BufReader::new((&stream).take(LONGEST)).read_line(&mut line)?;
            Ok(serde_json::from_str(&line)?)
        });
        let answer = match asked {
            Ok(request) => self.act(request),
            Err(error) => Err(format!("not understood: {error}")),
        };
        let _ = writeln!(stream, "{}", json!(answer));
    }

    fn act(&self, request: Request) -> Answer<Value> {
        let result = match request {
            Request::AdoptConnections { pod, services } => {
                return Members::adopt_connections(&pod, &services).map(|left| json!(left));
            }
            Request::HandOver => {
                self.is_replaced.store(true, Ordering::Relaxed);
                self.members.close();
                std::thread::spawn(stop_without_successor);
                Ok(())
            }
            Request::Check { id } if is_id(&id) => member::check(&id),
            Request::Add(sandbox) if is_id(&sandbox.id) => {
                let progress = self.members.add(sandbox)?;
                progress.wait_for_keys(Instant::now() + KEYS)
            }
            Request::Remove { id } if is_id(&id) => {
                self.members.remove(&id);
                Ok(())
            }
            Request::Check { id } | Request::Remove { id } | Request::Add(Sandbox { id, .. }) => {
                Err(format!("`{id}` is no name of a sandbox"))
            }
        };
        result.map(|()| Value::Null)
    }
}
