//! A network namespace with a neighbour, and a member's files; both vanish when dropped.

use std::fs::File;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use nix::pty::openpty;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_support::wait_until;

use super::LIMIT;

/// The namespace of the member, joined by a cable to one where a neighbour answers.
pub(crate) struct Namespace {
    name: String,
    neighbour: String,
}

impl Namespace {
    pub(crate) fn new(name: &str) -> Self {
        let namespace = Self {
            name: name.to_owned(),
            neighbour: format!("{name}-n"),
        };
        namespace.delete();
        let (own, other) = (namespace.name.as_str(), namespace.neighbour.as_str());
        ip(&["netns", "add", own]);
        ip(&["netns", "add", other]);
        let cable = [
            "link", "add", "eth0", "netns", own, "type", "veth", "peer", "name", "eth0",
        ];
        ip(&[&cable[..], &["netns", other]].concat());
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

    pub(crate) fn output(&self, words: &[&str]) -> String {
        let output = self
            .command(words[0])
            .args(&words[1..])
            .output()
            .expect("ip");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(crate) fn succeeds(&self, words: &[&str]) -> bool {
        let output = self
            .command(words[0])
            .args(&words[1..])
            .output()
            .expect("ip");
        output.status.success()
    }

    /// A TCP port of its loopback interface that this process serves.
    pub(crate) fn listen_on_loopback(&self) -> TcpListener {
        self.inside(|| TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    /// Whether a ping gets an answer within a second.
    pub(crate) fn reaches_neighbour(&self) -> bool {
        self.succeeds(&["ping", "-c", "1", "-W", "1", "10.99.0.1"])
    }

    /// A command in the neighbour's namespace.
    pub(crate) fn at_neighbour(&self, words: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.neighbour]).args(words);
        command
    }

    /// Does something on a thread inside.
    pub(crate) fn inside<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        on_thread_in(&self.name, act)
    }

    /// Lets the neighbour send a datagram from one of its addresses to port 848 of a multicast address.
    pub(crate) fn neighbour_sends(&self, source: IpAddr, group: IpAddr) {
        on_thread_in(&self.neighbour, || {
            let socket = UdpSocket::bind((source, 0)).expect("a socket");
            socket.send_to(b"rekey", (group, 848)).expect("sent");
        });
    }

    /// Where the next datagram for the neighbour's port 848 comes from.
    pub(crate) fn neighbour_hears(&self) -> IpAddr {
        on_thread_in(&self.neighbour, || {
            let socket = UdpSocket::bind("10.99.0.1:848").expect("a socket");
            socket.set_read_timeout(Some(LIMIT)).expect("a limit");
            let (_, source) = socket.recv_from(&mut [0]).expect("a datagram");
            source.ip()
        })
    }

    /// Begins to write down what the kernel does with packets that are marked for it.
    pub(crate) fn trace(&self) -> Trace {
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        let output = file.reopen().expect("temporary file");
        let mut command = self.command("nft");
        command.args(["monitor", "trace"]).stdout(output);
        Trace {
            _monitor: Running(command.spawn().expect("nft")),
            file,
        }
    }

    fn delete(&self) {
        for name in [&self.name, &self.neighbour] {
            let _ = Command::new("ip")
                .args(["netns", "delete", name])
                .stderr(Stdio::null())
                .status();
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.delete();
    }
}

/// Only a thread made for it moves there.
fn on_thread_in<T: Send>(namespace: &str, act: impl FnOnce() -> T + Send) -> T {
    let inside = File::open(format!("/run/netns/{namespace}")).expect("a namespace");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(inside, CloneFlags::CLONE_NEWNET).expect("root");
            act()
        });
        thread.join().expect("no panic")
    })
}

/// The way of packets through the kernel's rules.
pub(crate) struct Trace {
    _monitor: Running,
    file: tempfile::NamedTempFile,
}

impl Trace {
    /// The rule of `chain` that decided on a UDP packet to `port`, and its verdict.
    pub(crate) fn verdict(&self, chain: &str, port: u16) -> Option<String> {
        let text = std::fs::read_to_string(self.file.path()).expect("temporary file");
        // The last line may be written in part.
        let (text, _) = text.rsplit_once('\n')?;
        let (sent, of_chain) = (format!("udp dport {port} "), format!(" {chain} rule "));
        let mut packets = text.lines().filter(|line| line.contains(&sent));
        // Of a packet the kernel may have told a part.
        packets.find_map(|packet| {
            let id = packet.split_whitespace().nth(2)?;
            let of_packet = format!("trace id {id} ");
            let mut rules = text.lines().filter(|line| line.starts_with(&of_packet));
            let rule = rules.find(|line| line.contains(&of_chain))?;
            Some(rule.trim_end().to_owned())
        })
    }
}

/// Files of a member, in a folder of their own.
pub(crate) struct Member {
    name: String,
    folder: tempfile::TempDir,
}

impl Member {
    pub(crate) fn new(name: &str, config: &str) -> Self {
        let folder = tempfile::tempdir().expect("temporary directory");
        let member = Self {
            name: name.to_owned(),
            folder,
        };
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

    pub(crate) fn table(&self) -> String {
        format!("getvpn_{}", self.name)
    }

    /// Changes words of the configuration file.
    pub(crate) fn edit(&self, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.path("member.yaml")).expect("a file");
        assert!(text.contains(from), "{text}");
        std::fs::write(self.path("member.yaml"), text.replace(from, to)).expect("a file");
    }

    pub(crate) fn remove_key(&self) {
        std::fs::remove_file(self.path("psk.key")).expect("it is there");
    }

    /// Starts the member in `namespace`.
    pub(crate) fn start(&self, namespace: &Namespace) -> Running {
        self.start_with(namespace, &[])
    }

    /// The same with environment variables.
    pub(crate) fn start_with(&self, namespace: &Namespace, variables: &[(&str, &str)]) -> Running {
        let mut command = self.command(namespace, "run");
        command.envs(variables.iter().copied());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Running(command.spawn().expect("the program"))
    }

    /// Runs one command of the program to its end.
    pub(crate) fn run(&self, namespace: &Namespace, command: &str) -> Output {
        self.command(namespace, command)
            .output()
            .expect("the program")
    }

    /// The same for somebody who sits at a terminal.
    pub(crate) fn run_at_terminal(&self, namespace: &Namespace, command: &str) -> Output {
        let terminal = openpty(None, None).expect("a terminal");
        let mut program = self.command(namespace, command);
        program.stdin(terminal.slave).output().expect("the program")
    }

    /// Runs it while nobody reads what it says, as after `head`, and tells how it ended.
    pub(crate) fn run_unheard(&self, namespace: &Namespace, command: &str) -> ExitStatus {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut program = self.command(namespace, command);
        program.stdout(writer).status().expect("the program")
    }

    /// Starts the member where `nft` cannot be run, which is so for this process alone.
    pub(crate) fn run_without_nft(&self, namespace: &Namespace) -> Output {
        let hidden = "mount --bind /dev/null /usr/sbin/nft && exec \"$0\" run --config \"$1\"";
        let mut command = namespace.command("sh");
        command.args(["-c", hidden, env!("CARGO_BIN_EXE_gm-sidecar")]);
        command.arg(self.path("member.yaml")).output().expect("sh")
    }

    /// How the member in `namespace` says that it is. One that has just started may take a moment to answer.
    pub(crate) fn status(&self, namespace: &Namespace) -> String {
        let mut said = String::new();
        wait_until("the member to say how it is", || {
            let shown = self.run(namespace, "status");
            said = String::from_utf8_lossy(&shown.stdout).into_owned();
            shown.status.success()
        });
        said
    }

    /// The same for programs.
    pub(crate) fn report(&self, namespace: &Namespace) -> serde_json::Value {
        let mut report = serde_json::Value::Null;
        wait_until("the member to say how it is", || {
            let shown = self
                .command(namespace, "status")
                .args(["-o", "json"])
                .output();
            report =
                serde_json::from_slice(&shown.expect("the program").stdout).unwrap_or_default();
            report.is_object()
        });
        report
    }

    /// SIGTERM; `ip netns exec` has become the program, so its process id is the program's.
    pub(crate) fn terminate(&self, process: &Child) {
        let id = Pid::from_raw(i32::try_from(process.id()).expect("a process id"));
        kill(id, Signal::SIGTERM).expect("it runs");
    }

    pub(crate) fn command(&self, namespace: &Namespace, command: &str) -> Command {
        let mut started = namespace.command(env!("CARGO_BIN_EXE_gm-sidecar"));
        started
            .args([command, "--config"])
            .arg(self.path("member.yaml"));
        started
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

/// The program while it runs; it ends with the test, however that ends.
pub(crate) struct Running(Child);

impl Running {
    pub(crate) fn new(child: Child) -> Self {
        Self(child)
    }
}

impl std::ops::Deref for Running {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl std::ops::DerefMut for Running {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ip(arguments: &[&str]) {
    let status = Command::new("ip").args(arguments).status().expect("ip");
    assert!(status.success(), "ip {}", arguments.join(" "));
}
