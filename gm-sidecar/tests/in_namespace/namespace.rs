//! Test fixtures: a network namespace with a neighbour, and a member's files. Both are deleted on
//! drop.

use std::fs::File;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use nix::pty::openpty;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_support::wait_until;

use super::TIMEOUT;

/// The member's network namespace, connected to a neighbour's namespace by a veth pair.
pub(crate) struct Namespace {
    name: String,
    neighbour: String,
}

impl Namespace {
    pub(crate) fn new(name: &str) -> Self {
        let namespace = Self { name: name.to_owned(), neighbour: format!("{name}-n") };
        namespace.delete();
        let own = namespace.name.as_str();
        let other = namespace.neighbour.as_str();
        ip(&["netns", "add", own]);
        ip(&["netns", "add", other]);
        let veth = ["link", "add", "eth0", "netns", own, "type", "veth", "peer", "name", "eth0"];
        ip(&[&veth[..], &["netns", other]].concat());
        for (namespace, address) in [(own, "10.99.0.2/24"), (other, "10.99.0.1/24")] {
            ip(&["-n", namespace, "address", "add", address, "dev", "eth0"]);
            ip(&["-n", namespace, "link", "set", "eth0", "up"]);
            ip(&["-n", namespace, "link", "set", "lo", "up"]);
        }
        namespace
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name, program]);
        command
    }

    pub(crate) fn output(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments[0]).args(&arguments[1..]).output().expect("ip");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(crate) fn succeeds(&self, arguments: &[&str]) -> bool {
        let output = self.command(arguments[0]).args(&arguments[1..]).output().expect("ip");
        output.status.success()
    }

    /// Binds a TCP listener on the namespace's loopback interface.
    pub(crate) fn listen_on_loopback(&self) -> TcpListener {
        self.run_inside(|| TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    /// Returns whether the neighbour responds to a ping within a second.
    pub(crate) fn reaches_neighbour(&self) -> bool {
        self.succeeds(&["ping", "-c", "1", "-W", "1", "10.99.0.1"])
    }

    /// Builds a command that runs in the neighbour's namespace.
    pub(crate) fn neighbour_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.neighbour]).args(arguments);
        command
    }

    /// Runs `work` on a thread in the member's namespace.
    pub(crate) fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_thread_in(&self.name, work)
    }

    /// Sends a datagram from the neighbour's address `source` to port 848 of the multicast `group`.
    pub(crate) fn send_from_neighbour(&self, source: IpAddr, group: IpAddr) {
        on_thread_in(&self.neighbour, || {
            let socket = UdpSocket::bind((source, 0)).expect("a socket");
            socket.send_to(b"rekey", (group, 848)).expect("sent");
        });
    }

    /// Waits for a datagram on the neighbour's port 848 and returns its source address.
    pub(crate) fn receive_at_neighbour(&self) -> IpAddr {
        on_thread_in(&self.neighbour, || {
            let socket = UdpSocket::bind("10.99.0.1:848").expect("a socket");
            socket.set_read_timeout(Some(TIMEOUT)).expect("a limit");
            let (_, source) = socket.recv_from(&mut [0]).expect("a datagram");
            source.ip()
        })
    }

    /// Starts `nft monitor trace`, which records the packets that have `nftrace` set.
    pub(crate) fn trace(&self) -> Trace {
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        let output = file.reopen().expect("temporary file");
        let mut command = self.command("nft");
        command.args(["monitor", "trace"]).stdout(output);
        Trace { _monitor: ChildGuard(command.spawn().expect("nft")), file }
    }

    fn delete(&self) {
        for name in [&self.name, &self.neighbour] {
            let _ =
                Command::new("ip").args(["netns", "delete", name]).stderr(Stdio::null()).status();
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.delete();
    }
}

/// Runs `work` on a new thread in `namespace`. The calling thread's namespace does not change.
fn on_thread_in<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    let inside = File::open(format!("/run/netns/{namespace}")).expect("a namespace");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(inside, CloneFlags::CLONE_NEWNET).expect("root");
            work()
        });
        thread.join().expect("no panic")
    })
}

/// A running `nft monitor trace` and its output file.
pub(crate) struct Trace {
    _monitor: ChildGuard,
    file: tempfile::NamedTempFile,
}

impl Trace {
    /// Returns the trace line with the rule of `chain` that matched a UDP packet to `port`,
    /// including its verdict.
    pub(crate) fn verdict(&self, chain: &str, port: u16) -> Option<String> {
        let text = std::fs::read_to_string(self.file.path()).expect("temporary file");
        // Ignore the last line, which may be incomplete.
        let (text, _) = text.rsplit_once('\n')?;
        let sent = format!("udp dport {port} ");
        let chain_marker = format!(" {chain} rule ");
        let mut packets = text.lines().filter(|line| line.contains(&sent));
        // A packet's trace may be incomplete, so try each matching packet.
        packets.find_map(|packet| {
            let id = packet.split_whitespace().nth(2)?;
            let trace_prefix = format!("trace id {id} ");
            let mut rules = text.lines().filter(|line| line.starts_with(&trace_prefix));
            let rule = rules.find(|line| {
                line.contains(&chain_marker) && !line.contains("(verdict continue)")
            })?;
            Some(rule.trim_end().to_owned())
        })
    }
}

/// A member's configuration and key files, in a temporary directory.
pub(crate) struct Member {
    name: String,
    directory: tempfile::TempDir,
}

impl Member {
    pub(crate) fn new(name: &str, config: &str) -> Self {
        let directory = tempfile::tempdir().expect("temporary directory");
        let member = Self { name: name.to_owned(), directory };
        let socket = member.socket().display().to_string();
        let config = config.replace("NAME", name).replace("SOCKET", &socket);
        std::fs::write(member.path("member.yaml"), config).expect("temporary file");
        let key = "000102030405060708090a0b0c0d0e0f";
        std::fs::write(member.path("psk.key"), key).expect("temporary file");
        member
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.path("control.sock")
    }

    pub(crate) fn boot_rules(&self) -> PathBuf {
        self.path("state/boot.nft")
    }

    pub(crate) fn table(&self) -> String {
        format!("getvpn_{}", self.name)
    }

    /// Replaces `from` with `to` in the configuration file.
    pub(crate) fn edit(&self, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.path("member.yaml")).expect("a file");
        assert!(text.contains(from), "{text}");
        std::fs::write(self.path("member.yaml"), text.replace(from, to)).expect("a file");
    }

    pub(crate) fn remove_key(&self) {
        std::fs::remove_file(self.path("psk.key")).expect("key file exists");
    }

    /// Starts the member in `namespace`.
    pub(crate) fn start(&self, namespace: &Namespace) -> ChildGuard {
        self.start_with_env(namespace, &[])
    }

    /// Starts the member with additional environment variables.
    pub(crate) fn start_with_env(
        &self,
        namespace: &Namespace,
        variables: &[(&str, &str)],
    ) -> ChildGuard {
        let mut command = self.command(namespace, "run");
        command.arg("--boot-rules").arg(self.boot_rules()).envs(variables.iter().copied());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        ChildGuard(command.spawn().expect("the program"))
    }

    /// Runs a `gm-sidecar` subcommand to completion.
    pub(crate) fn run(&self, namespace: &Namespace, command: &str) -> Output {
        self.command(namespace, command).output().expect("the program")
    }

    /// Runs a subcommand with a pseudo-terminal as stdin.
    pub(crate) fn run_at_terminal(&self, namespace: &Namespace, command: &str) -> Output {
        let terminal = openpty(None, None).expect("a terminal");
        let mut program = self.command(namespace, command);
        program.stdin(terminal.slave).output().expect("the program")
    }

    /// Runs a subcommand with a closed pipe as stdout, as after `| head`, and returns its exit
    /// status.
    pub(crate) fn run_with_closed_stdout(
        &self,
        namespace: &Namespace,
        command: &str,
    ) -> ExitStatus {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut program = self.command(namespace, command);
        program.stdout(writer).status().expect("the program")
    }

    /// Runs the member with `nft` hidden by a bind mount that affects only that process.
    pub(crate) fn run_without_nft(&self, namespace: &Namespace) -> Output {
        let hidden = "mount --bind /dev/null /usr/sbin/nft && exec \"$0\" run --config \"$1\"";
        let mut command = namespace.command("sh");
        command.args(["-c", hidden, env!("CARGO_BIN_EXE_gm-sidecar")]);
        command.arg(self.path("member.yaml")).output().expect("sh")
    }

    /// Returns the output of `gm-sidecar status`, retrying while the member starts.
    pub(crate) fn status(&self, namespace: &Namespace) -> String {
        let mut stdout = String::new();
        wait_until("the member's status", || {
            let output = self.run(namespace, "status");
            stdout = String::from_utf8_lossy(&output.stdout).into_owned();
            output.status.success()
        });
        stdout
    }

    /// Returns the member's status as JSON, retrying while the member starts.
    pub(crate) fn report(&self, namespace: &Namespace) -> serde_json::Value {
        let mut report = serde_json::Value::Null;
        wait_until("the member's status", || {
            let output = self.command(namespace, "status").args(["-o", "json"]).output();
            report =
                serde_json::from_slice(&output.expect("the program").stdout).unwrap_or_default();
            report.is_object()
        });
        report
    }

    /// Sends SIGTERM to the member. `ip netns exec` execs the binary, so the child's PID is the
    /// member's PID.
    pub(crate) fn terminate(&self, process: &Child) {
        let id = Pid::from_raw(i32::try_from(process.id()).expect("a process id"));
        kill(id, Signal::SIGTERM).expect("process is running");
    }

    pub(crate) fn command(&self, namespace: &Namespace, command: &str) -> Command {
        let mut started = namespace.command(env!("CARGO_BIN_EXE_gm-sidecar"));
        started.args([command, "--config"]).arg(self.path("member.yaml"));
        started
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

/// A child process that is killed on drop, even if the test panics.
pub(crate) struct ChildGuard(Child);

impl ChildGuard {
    pub(crate) fn new(child: Child) -> Self {
        Self(child)
    }
}

impl std::ops::Deref for ChildGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl std::ops::DerefMut for ChildGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ip(arguments: &[&str]) {
    let status = Command::new("ip").args(arguments).status().expect("ip");
    assert!(status.success(), "ip {}", arguments.join(" "));
}
