//! Sits between a command and the API servers. Records its requests, and ends it after a write.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;

use crate::links::sites::Sites;

/// A command that polls over forwarded ports is interrupted only in the first rounds.
const MAX_REPETITIONS: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Permission {
    pub(super) site: &'static str,
    pub(super) group: String,
    pub(super) resource: String,
    pub(super) verb: &'static str,
}

pub(super) struct Request {
    pub(super) permission: Permission,
    /// A forwarded port counts, because key servers and members take commands over it.
    pub(super) is_write: bool,
    line: String,
}

#[derive(Default)]
struct State {
    requests: Vec<Request>,
    /// The writes of earlier interrupted runs, each with the number of equal ones before it.
    passed: BTreeSet<(String, usize)>,
    /// The number of new writes until the interruption. Zero means none.
    countdown: usize,
    command: Option<Pid>,
}

pub(super) struct Relay {
    state: Arc<Mutex<State>>,
    /// They add TLS and the administrator's credentials.
    proxies: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Relay {
    pub(super) fn start(sites: &Sites) -> Self {
        let mut relay = Self {
            state: Arc::default(),
            proxies: Vec::new(),
            directory: tempfile::tempdir().expect("a directory"),
        };
        let mut clusters = Vec::new();
        let mut contexts = Vec::new();
        for site in sites.both() {
            let mut proxy = e2e_cluster::kubectl::kubectl(&site.cluster.paths).expect("kubectl");
            proxy.args(["proxy", "--port=0", "--reject-paths=^$"]).stdout(Stdio::piped());
            let mut proxy = proxy.stderr(Stdio::null()).spawn().expect("a proxy");
            let mut line = String::new();
            let mut output = BufReader::new(proxy.stdout.as_mut().expect("piped"));
            output.read_line(&mut line).expect("its address");
            let upstream = line.split_whitespace().last().expect("an address").to_owned();
            relay.proxies.push(proxy);

            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let name = site.name;
            let state = Arc::clone(&relay.state);
            let server = format!("http://{}", listener.local_addr().expect("an address"));
            clusters.push(json!({ "name": name, "cluster": { "server": server } }));
            contexts.push(json!({ "name": name, "context": { "cluster": name, "user": "any" } }));
            std::thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    forward(
                        name,
                        client,
                        TcpStream::connect(&upstream).expect("the proxy"),
                        &state,
                    );
                }
            });
        }
        let file = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": sites.west.name,
            "clusters": clusters, "contexts": contexts, "users": [{ "name": "any", "user": {} }],
        });
        std::fs::write(relay.kubeconfig(), file.to_string()).expect("written");
        relay
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.directory.path().join("kubeconfig")
    }

    /// Makes the next command end after `writes` that no run has made since the `is_first` one.
    pub(super) fn interrupt_after(&self, writes: usize, is_first: bool) {
        let mut state = lock(&self.state);
        state.countdown = writes;
        state.passed.retain(|_| !is_first);
    }

    /// Runs a command that leads a process group, until all of that group has ended.
    pub(super) fn watch(&self, command: &mut Command) -> Output {
        let mut state = lock(&self.state);
        let child = command.spawn().expect("it starts");
        state.command = Some(Pid::from_child(&child));
        state.requests.clear();
        drop(state);
        let output = child.wait_with_output().expect("it ends");
        let mut state = lock(&self.state);
        (state.countdown, state.command) = (0, None);
        output
    }

    pub(super) fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut lock(&self.state).requests)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        for proxy in &mut self.proxies {
            drop((proxy.kill(), proxy.wait()));
        }
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no panic")
}

/// A client waits for each response, so a request always begins a read.
fn forward(site: &'static str, client: TcpStream, server: TcpStream, state: &Arc<Mutex<State>>) {
    let is_last = Arc::new(AtomicBool::new(false));
    let requests = Arc::clone(state);
    let responses = Arc::clone(state);
    let was_last = Arc::clone(&is_last);
    copy(&client, &server, move |bytes| {
        if let Some(request) = parse_request(site, &String::from_utf8_lossy(bytes)) {
            is_last.store(lock(&requests).record(request), Ordering::SeqCst);
        }
    });
    copy(&server, &client, move |_| {
        if was_last.swap(false, Ordering::SeqCst)
            && let Some(command) = lock(&responses).command
        {
            kill_process_group(command, Signal::TERM).expect("it waits for the response");
        }
    });
}

fn copy(from: &TcpStream, to: &TcpStream, mut observe: impl FnMut(&[u8]) + Send + 'static) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a socket"));
    to.set_nodelay(true).expect("a TCP socket");
    std::thread::spawn(move || {
        let mut buffer = vec![0; 65536];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            observe(&buffer[..length]);
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Write));
    });
}

impl State {
    /// Returns whether the command must end when the API server has handled the request.
    fn record(&mut self, mut request: Request) -> bool {
        let earlier = self.requests.iter().filter(|other| other.line == request.line).count();
        request.is_write &= earlier <= MAX_REPETITIONS;
        let counts = request.is_write
            && self.countdown > 0
            && self.passed.insert((request.line.clone(), earlier));
        self.requests.push(request);
        self.countdown -= usize::from(counts);
        counts && self.countdown == 0
    }
}

/// Returns `None` for other bytes, and for the requests that every user may make.
fn parse_request(site: &'static str, text: &str) -> Option<Request> {
    let line = text.lines().next()?.strip_suffix(" HTTP/1.1")?;
    let (method, target) = line.split_once(' ')?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let segments: Vec<_> = path.split('/').skip(1).collect();
    let (group, rest) = match segments.as_slice() {
        ["api", _, rest @ ..] => ("", rest),
        ["apis", group, _, rest @ ..] if *group != "authorization.k8s.io" => (*group, rest),
        _ => return None,
    };
    let (resource, has_name) = match rest {
        ["namespaces", _, resource, _, part] | [resource, _, part] if *resource != "namespaces" => {
            (format!("{resource}/{part}"), true)
        }
        ["namespaces", _, resource, _] | [resource, _] => ((*resource).to_owned(), true),
        ["namespaces", _, resource] | [resource] => ((*resource).to_owned(), false),
        _ => return None,
    };
    let verb = match (method, has_name) {
        ("GET", _) if query.contains("watch=true") => "watch",
        ("GET", true) => "get",
        ("GET", false) => "list",
        ("POST", _) => "create",
        ("PUT", _) => "update",
        ("PATCH", _) => "patch",
        ("DELETE", true) => "delete",
        _ => "deletecollection",
    };
    // A deletion has its options in its body.
    let is_dry_run = query.contains("dryRun") || text.contains(r#""dryRun":["All"]"#);
    Some(Request {
        is_write: (method != "GET" && !is_dry_run) || resource.starts_with("pods/"),
        permission: Permission { site, group: group.to_owned(), resource, verb },
        line: format!("{site} {method} {path}"),
    })
}
