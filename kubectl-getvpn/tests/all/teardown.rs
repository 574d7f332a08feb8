//! Tests that a lab is cleaned up completely, however it stops. Requires root. The getvpn binaries
//! are replaced by idle stubs, so only networking and teardown are tested.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_support::wait_until;
use testbed::address::NodeAddresses;
use testbed::name::LabName;
use testbed::network::{self, CoreRouterLink, PartitionScope};
use testbed::{down, namespace};

/// Path of the plugin binary under test.
const PLUGIN: &str = env!("CARGO_BIN_EXE_kubectl-getvpn");

/// Timeout for each wait in these tests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Time to wait for a datagram before sending another.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(300);

/// Payload of the datagrams that are sent across a partition.
const PARTITIONED: &[u8] = b"partitioned";

/// A lab that is torn down on drop.
struct TestLab(LabName);

impl TestLab {
    fn new(name: &str) -> Self {
        let lab = Self(name.parse().expect("name"));
        down::tear_down(&lab.0).expect("a clean start");
        lab
    }

    fn assert_nothing_is_left(&self) {
        assert_eq!(namespace::list(&self.0), Vec::<String>::new());
        assert!(!self.0.directory().exists());
        assert!(!down::list_existing_labs().contains(&self.0));
    }
}

impl Drop for TestLab {
    fn drop(&mut self) {
        // Ignore errors, because a panic here would mask the test's own failure.
        let _ = down::tear_down(&self.0);
    }
}

/// Creates a directory with stub `keyserver` and `gm-sidecar` binaries that only sleep.
fn stub_binaries() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("directory");
    for name in ["keyserver", "gm-sidecar"] {
        let path = directory.path().join(name);
        std::fs::write(&path, "#!/bin/sh\nexec sleep 600\n").expect("write");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("mode");
    }
    std::os::unix::fs::symlink(PLUGIN, directory.path().join("kubectl-getvpn")).expect("link");
    directory
}

fn spawn_lab_up(lab: &TestLab, binaries: &Path) -> Child {
    let example: PathBuf =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/quickstart.yaml");
    Command::new(PLUGIN)
        .args(["lab", "up", "--name", lab.0.as_str(), "-f"])
        .arg(example)
        .env("GETVPN_BIN_DIR", binaries)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the plugin runs")
}

fn run_lab_down(lab: &TestLab) -> (bool, String) {
    let output = Command::new(PLUGIN)
        .args(["lab", "down", "--name", lab.0.as_str()])
        .output()
        .expect("the plugin runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.success(), text)
}

fn nodes() -> [(&'static str, NodeAddresses); 3] {
    [
        ("ks-0", NodeAddresses::for_key_server(0)),
        ("m-1", NodeAddresses::for_member(1)),
        ("m-2", NodeAddresses::for_member(2)),
    ]
}

fn build_network(lab: &TestLab) {
    let nodes = nodes();
    let attachments: Vec<CoreRouterLink<'_>> = nodes
        .iter()
        .map(|(node, addresses)| CoreRouterLink { node, addresses: *addresses })
        .collect();
    network::create_lab_network(&lab.0, &attachments).expect("network");
}

/// Binds a UDP socket inside a node's network namespace.
fn socket(lab: &TestLab, node: &str, address: SocketAddr) -> UdpSocket {
    let socket = namespace::run_in(&lab.0.node_netns_name(node), || {
        Ok(UdpSocket::bind(address).expect("bind"))
    })
    .expect("namespace");
    socket.set_read_timeout(Some(RECEIVE_TIMEOUT)).expect("socket");
    socket
}

/// Sends a datagram and returns whether it arrives within `RECEIVE_TIMEOUT`.
fn datagram_arrives(from: &UdpSocket, to: &UdpSocket) -> bool {
    static NEXT_SEQUENCE: AtomicU32 = AtomicU32::new(0);
    let number = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let target = to.local_addr().expect("address");
    from.send_to(&number, target).expect("send");
    let mut buffer = [0; 16];
    // Skip delayed datagrams from earlier calls.
    while let Ok((length, source)) = to.recv_from(&mut buffer) {
        assert_ne!(&buffer[..length], PARTITIONED, "it crossed a partition");
        if buffer[..length] == number {
            return source == from.local_addr().expect("address");
        }
    }
    false
}

/// Sends a datagram that must be dropped. Otherwise, the next [`wait_until_reachable`] for these
/// sockets receives it first and fails.
fn send_across_partition(from: &UdpSocket, to: &UdpSocket) {
    let target = to.local_addr().expect("address");
    from.send_to(PARTITIONED, target).expect("send");
}

/// Retries until a datagram from `from` arrives at `to`. Links take time to come up, especially on
/// a busy machine.
fn wait_until_reachable(from: &UdpSocket, to: &UdpSocket) {
    wait_until("a datagram to arrive", || datagram_arrives(from, to));
}

#[test]
#[ignore = "needs root"]
fn nodes_reach_each_other_unless_partitioned() {
    let lab = TestLab::new("test-network");
    build_network(&lab);
    let [(_, server), (_, first), (_, second)] = nodes();
    for (a, b, c) in [
        (server.ipv4.into(), first.ipv4.into(), second.ipv4.into()),
        (server.ipv6.into(), first.ipv6.into(), second.ipv6.into()),
    ] {
        let server = socket(&lab, "ks-0", SocketAddr::new(a, 7000));
        let first = socket(&lab, "m-1", SocketAddr::new(b, 7000));
        let second = socket(&lab, "m-2", SocketAddr::new(c, 7000));
        wait_until_reachable(&first, &second);
        wait_until_reachable(&second, &server);

        network::add_partition(&lab.0, PartitionScope::Pair("m-1", "m-2")).expect("cut");
        network::add_partition(&lab.0, PartitionScope::Pair("m-1", "m-2"))
            .expect("partitioning is idempotent");
        send_across_partition(&first, &second);
        send_across_partition(&second, &first);
        wait_until_reachable(&first, &server);
        network::remove_partition(&lab.0, PartitionScope::Pair("m-2", "m-1")).expect("join");
        wait_until_reachable(&first, &second);
        wait_until_reachable(&second, &first);

        network::add_partition(&lab.0, PartitionScope::Node("m-1")).expect("cut");
        send_across_partition(&first, &server);
        send_across_partition(&second, &first);
        network::remove_all_partitions(&lab.0).expect("join");
        wait_until_reachable(&first, &server);
        wait_until_reachable(&second, &first);
    }
    assert!(down::tear_down(&lab.0).expect("down"));
    lab.assert_nothing_is_left();
    assert!(!down::tear_down(&lab.0).expect("teardown is idempotent"));
}

#[test]
#[ignore = "needs root"]
fn multicast_reaches_every_other_node_once() {
    let lab = TestLab::new("test-multicast");
    build_network(&lab);
    let directory = tempfile::tempdir().expect("directory");
    let ready = directory.path().join("ready");
    let mut router = Command::new("ip")
        .args(["netns", "exec", &lab.0.core_router_netns_name(), PLUGIN])
        .args(["lab", "multicast-router", "--ready"])
        .arg(&ready)
        .args(["ks-0", "m-1", "m-2"])
        .spawn()
        .expect("router");
    wait_until("the multicast router", || ready.exists());
    let group = Ipv4Addr::new(239, 192, 1, 1);
    let listen = |node: &str| {
        let socket = socket(&lab, node, SocketAddr::new(group.into(), 7001));
        let joined = namespace::run_in(&lab.0.node_netns_name(node), || {
            Ok(socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED))
        });
        joined.expect("namespace").expect("join");
        socket
    };
    let listeners = ["ks-0", "m-2"].map(listen);
    let [(_, server), (_, sender_addresses), (_, member)] = nodes();
    let sender = socket(&lab, "m-1", SocketAddr::new(sender_addresses.ipv4.into(), 7002));
    // Wait for the links first, because the multicast datagram is sent only once.
    for (node, addresses) in [("ks-0", server), ("m-2", member)] {
        let other = socket(&lab, node, SocketAddr::new(addresses.ipv4.into(), 7003));
        wait_until_reachable(&sender, &other);
    }
    sender.set_multicast_ttl_v4(8).expect("TTL");
    sender.send_to(b"all", (group, 7001)).expect("send");
    let mut buffer = [0; 16];
    for listener in &listeners {
        listener.set_read_timeout(Some(WAIT_TIMEOUT)).expect("socket");
        let (length, source) = listener.recv_from(&mut buffer).expect("multicast arrives");
        assert_eq!((length, source), (3, sender.local_addr().expect("address")));
    }
    // A duplicate would arrive before this datagram.
    sender.send_to(b"last", (group, 7001)).expect("send");
    for listener in &listeners {
        let length = listener.recv(&mut buffer).expect("multicast arrives");
        assert_eq!(&buffer[..length], b"last", "multicast arrives only once");
    }
    router.kill().expect("kill");
    router.wait().expect("wait");
}

#[test]
#[ignore = "needs root"]
fn lab_down_cleans_up_after_crashed_lab_up() {
    let lab = TestLab::new("test-crash");
    let binaries = stub_binaries();
    let mut up = spawn_lab_up(&lab, binaries.path());
    let idle = || {
        let all = namespace::list(&lab.0);
        let (core, nodes): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|name| name.ends_with("core"));
        (namespace::list_pids(&core).len(), namespace::list_pids(&nodes))
    };
    // Wait until the multicast router and three key servers are running.
    wait_until("the key servers", || idle().0 >= 1 && idle().1.len() == 3);
    up.kill().expect("kill");
    up.wait().expect("wait");
    let (_, running) = idle();
    assert_eq!(running.len(), 3, "key servers outlive the command that started them");

    let mut second = spawn_lab_up(&lab, binaries.path());
    assert_eq!(second.wait().expect("wait").code(), Some(2), "the name is taken");

    let (succeeded, text) = run_lab_down(&lab);
    assert!(succeeded && text.contains("is gone"), "{text}");
    lab.assert_nothing_is_left();
    for pid in running {
        let alive = std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| !stat.contains(") Z "));
        assert!(!alive, "process {pid} still runs");
    }
    let (succeeded, text) = run_lab_down(&lab);
    assert!(succeeded && text.contains("was not up"), "{text}");
}

#[test]
#[ignore = "needs root"]
fn interrupted_lab_up_cleans_up() {
    let lab = TestLab::new("test-ctrl-c");
    let binaries = stub_binaries();
    for signal in [Signal::SIGINT, Signal::SIGHUP] {
        let mut up = spawn_lab_up(&lab, binaries.path());
        wait_until("processes", || !namespace::list_pids(&namespace::list(&lab.0)).is_empty());
        let pid = Pid::from_raw(up.id().try_into().expect("a process id"));
        kill(pid, signal).expect("signalled");
        assert_eq!(up.wait().expect("wait").code(), Some(1), "{signal}");
        lab.assert_nothing_is_left();
    }
}

#[test]
#[ignore = "needs root"]
fn reports_state_file_from_another_version() {
    let lab = TestLab::new("test-version");
    std::fs::create_dir_all(lab.0.directory()).expect("directory");
    std::fs::write(lab.0.state_file(), r#"{"format": 0}"#).expect("record");
    let output = Command::new(PLUGIN)
        .args(["lab", "status", "--name", lab.0.as_str()])
        .output()
        .expect("the plugin runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("another version of this program"), "{stderr}");
}

#[test]
#[ignore = "needs root"]
fn lab_down_works_without_state_file() {
    let lab = TestLab::new("test-lost");
    let binaries = stub_binaries();
    let mut up = spawn_lab_up(&lab, binaries.path());
    wait_until("the state file", || lab.0.state_file().exists());
    wait_until("processes", || !namespace::list_pids(&namespace::list(&lab.0)).is_empty());
    up.kill().expect("kill");
    up.wait().expect("wait");
    // Retry, because processes started by `lab up` may still be writing to the directory.
    wait_until("the state directory to be removed", || {
        std::fs::remove_dir_all(lab.0.directory()).is_ok()
    });
    let (succeeded, text) = run_lab_down(&lab);
    assert!(succeeded && text.contains("is gone"), "{text}");
    lab.assert_nothing_is_left();
}

#[test]
#[ignore = "needs root"]
fn lab_up_prints_log_and_cleans_up_when_key_server_exits() {
    let lab = TestLab::new("test-ended");
    let binaries = stub_binaries();
    let broken = "#!/bin/sh\necho the disk is full >&2\nexit 11\n";
    std::fs::write(binaries.path().join("keyserver"), broken).expect("write");
    let output = Command::new(PLUGIN)
        .args(["lab", "up", "--name", lab.0.as_str(), "-f"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/quickstart.yaml"))
        .env("GETVPN_BIN_DIR", binaries.path())
        .output()
        .expect("the plugin runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("exited while") && text.contains("the disk is full"), "{text}");
    lab.assert_nothing_is_left();
}

#[test]
#[ignore = "needs root"]
fn tearing_down_one_lab_leaves_another_intact() {
    let first = TestLab::new("test-one");
    let second = TestLab::new("test-one-more");
    build_network(&first);
    build_network(&second);
    down::tear_down(&first.0).expect("down");
    first.assert_nothing_is_left();
    assert_eq!(namespace::list(&second.0).len(), 4);
}
