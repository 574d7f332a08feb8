//! Tests with a client, a node and a server, each in its own network namespace.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use socket2::{Domain, SockRef, Socket, Type};

use super::*;
use crate::kernel::install_table;
use crate::test_support::rules::ruleset;
use crate::test_support::test_netns::{Namespace, in_new_netns, ip, nft};

/// Test addresses for one IP version: client prefix, server prefix, prefix length and Service IP.
type Addresses = (&'static str, &'static str, &'static str, &'static str);

impl Namespace {
    fn connect_to(&self, node: &Self, link: &str, prefix: &str, length: &str) {
        node.enter();
        let path = self.path();
        ip(&format!("link add {link} up type veth peer eth0 netns {path}"));
        ip(&format!("address add {prefix}1/{length} dev {link}"));
        self.enter();
        ip("link set eth0 up");
        for last in [2, 3] {
            ip(&format!("address add {prefix}{last}/{length} dev eth0"));
        }
        ip(&format!("route add default via {prefix}1"));
    }
}

fn connect_from(source: SocketAddr, target: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::for_address(source), Type::STREAM, None).expect("a socket");
    socket.set_reuse_address(true).expect("set");
    socket.bind(&source.into()).expect("bound");
    socket.connect(&target.into()).expect("connected");
    socket.into()
}

fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).expect("set");
}

/// Sends bytes both ways on each connection. The server sends first.
fn exchange(connections: &[(TcpStream, TcpStream)], bytes: usize) {
    let mut buffer = vec![0; bytes];
    for (client, server) in connections {
        for (mut from, mut to) in [(server, client), (client, server)] {
            to.set_read_timeout(Some(Duration::from_secs(30))).expect("set");
            from.write_all(&buffer).expect("the connection is open");
            to.read_exact(&mut buffer).expect("the connection is open");
        }
    }
}

/// Sends a datagram to `service`. Returns the server that got it, and the source it saw.
fn ask(client: &UdpSocket, service: SocketAddr, servers: &[UdpSocket; 2]) -> (usize, SocketAddr) {
    client.send_to(b"?", service).expect("sent");
    let mut ready = servers.each_ref().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN));
    assert_eq!(poll(&mut ready, 30_000_u16), Ok(1));
    let index = usize::from(ready[1].any() == Some(true));
    (index, servers[index].recv_from(&mut [0]).expect("received").1)
}

fn respond(
    client: &UdpSocket,
    service: SocketAddr,
    servers: &[UdpSocket; 2],
    path: (usize, SocketAddr),
) {
    servers[path.0].send_to(b"!", path.1).expect("sent");
    client.set_read_timeout(Some(Duration::from_secs(30))).expect("set");
    assert_eq!(client.recv_from(&mut [0]).expect("an echo").1, service);
}

fn echo(client: &UdpSocket, service: SocketAddr, servers: &[UdpSocket; 2]) -> (usize, SocketAddr) {
    let path = ask(client, service, servers);
    respond(client, service, servers, path);
    path
}

fn join_and_leave((clients, servers, length, service): Addresses) {
    let [client, node, server] = [(); 3].map(|()| Namespace::new());
    let service = SocketAddr::new(service.parse().expect("an address"), 80);
    let address =
        |prefix: &str, last: u8| format!("{prefix}{last}").parse::<IpAddr>().expect("an address");
    let header = if service.is_ipv4() { "ip" } else { "ip6" };
    let translate = |hook: &str| {
        let rule = format!(
            "{header} daddr {} dnat to numgen random mod 2 map {{ 0: {servers}2, 1: {servers}3 }}",
            service.ip()
        );
        nft(&format!(
            "table {header} proxy {{ chain c {{ type nat hook {hook} priority -100; {rule}; }}; }}"
        ));
    };
    let filter = |name: &str, hook: &str, rule: &str| {
        nft(&format!(
            "table inet {name} {{ chain c {{ type filter hook {hook} priority raw; {rule}; }}; }}"
        ));
    };
    node.enter();
    translate("prerouting");
    filter("invalid", "forward", "ct state invalid drop");
    let node_conntrack = ConntrackTable::tcp().expect("opened");
    let node_udp = ConntrackTable::udp().expect("opened");
    server.connect_to(&node, "server", servers, length);
    let listener = TcpListener::bind("[::]:80").expect("a server");
    let echoes =
        [2, 3].map(|last| UdpSocket::bind((address(servers, last), 80)).expect("a server"));
    let unrelated = ConntrackTable::tcp().expect("opened");
    client.connect_to(&node, "client", clients, length);
    let connect =
        |to| (TcpStream::connect(to).expect("connected"), listener.accept().expect("accepted").0);
    let targets = [service, (address(servers, 2), 80).into()];
    let mut connections: Vec<_> = targets.into_iter().cycle().take(400).map(connect).collect();
    // Connections that share a source port, in either order. The node gives another port to those
    // that then collide at an endpoint.
    let mut targets = [service, targets[1], (address(servers, 3), 80).into()];
    for port in [2000, 2001, 2002] {
        let source = SocketAddr::new(address(clients, 2), port);
        for target in targets {
            let client = connect_from(source, target);
            connections.push((client, listener.accept().expect("accepted").0));
        }
        targets.reverse();
    }
    let flows = [(); 32].map(|()| UdpSocket::bind((address(clients, 2), 0)).expect("a client"));
    // The node replaces these ports with ports from 600 to 1023, so never with each other.
    let left_behind: [_; 32] = std::array::from_fn(|index| {
        UdpSocket::bind((address(clients, 2), 512 + index as u16)).expect("a client")
    });
    for flow in &left_behind {
        echo(flow, service, &echoes);
    }
    let paths = flows.each_ref().map(|it| echo(it, service, &echoes));

    let rules = ruleset(Default::default()).rules;
    start_connection_tracking(|| install_table(&rules, TableId::Connections)).expect("tracked");
    translate("output");
    filter("no_new", "input", "meta l4proto tcp ct state new drop");
    exchange(&connections, 1);
    // The pod keeps the conntrack entries of closed connections for a while.
    connections.drain(connections.len() - 2..).for_each(|(client, _)| reset(client));
    let own = [2, 3].map(|last| address(clients, last));
    let services = [service].into();
    // While the node's entry exists, it changes the source port of a flow to the same endpoint.
    let keeps_port = |it| Some(echo(it, service, &echoes).1) == it.local_addr().ok();
    assert!(left_behind.each_ref().map(keeps_port).contains(&false));
    udp_flows::remove_stale_node_entries(&node_udp, &own).expect("removed");
    assert!(left_behind.iter().all(keeps_port));
    // Half of the flows send before they are taken over.
    for flow in flows.iter().step_by(2) {
        echo(flow, service, &echoes);
    }
    udp_flows::take_over(&node_udp, &own, &services).expect("adopted");
    assert_eq!(flows.each_ref().map(|it| echo(it, service, &echoes)), paths);
    assert_eq!(
        take_over_node_nat(&unrelated, &own, &services, &BTreeSet::new()).expect("listed").len(),
        203
    );
    std::thread::scope(|scope| {
        let adopting =
            scope.spawn(|| take_over_node_nat(&node_conntrack, &own, &services, &BTreeSet::new()));
        while !adopting.is_finished() {
            exchange(&connections, 1);
        }
        assert_eq!(adopting.join().expect("no panic").expect("adopted"), []);
    });

    // Simulate encryption, during which the node can neither track nor NAT the inner packets.
    node.enter();
    filter("encrypted", "prerouting", "notrack");
    (0..16).for_each(|_| exchange(&connections, 16 << 10));
    nft("delete table inet encrypted");

    client.enter();
    let unanswered = flows.each_ref().map(|flow| ask(flow, service, &echoes));
    nft(&format!("delete table {header} proxy; delete table inet no_new"));
    stop_connection_tracking("pod").expect("released");
    // These requests were sent before, and new ones go through the node.
    for (flow, path) in flows.iter().zip(unanswered) {
        respond(flow, service, &echoes, path);
        echo(flow, service, &echoes);
    }
    exchange(&connections, 1);
    for (client, _) in connections {
        reset(client);
    }
    stop_connection_tracking("pod").expect("released");
    assert!(!has_table(&TableId::Connections.name("pod")));
}

#[test]
#[ignore = "needs root"]
fn connections_survive_joining_and_leaving_on_a_node_that_drops_invalid_packets() {
    // The Service's address sorts before its endpoints in one run, and after them in the other.
    in_new_netns(|| join_and_leave(("10.1.0.", "10.244.0.", "24", "10.96.0.7")));
    in_new_netns(|| join_and_leave(("fd01::", "fd02::", "64", "fd96::7")));
}

/// Enters a client that tracks its flows. Returns the table of a node that translates `service` to
/// the first of two servers.
fn start_udp_servers(
    [client, node, server]: &[Namespace; 3],
    service: SocketAddr,
) -> (ConntrackTable, [UdpSocket; 2]) {
    node.enter();
    nft(&build_dnat_table("prerouting", service));
    let node_udp = ConntrackTable::udp().expect("opened");
    server.connect_to(node, "server", "10.244.0.", "24");
    let echoes = ["10.244.0.2:80", "10.244.0.3:80"].map(bind);
    client.connect_to(node, "client", "10.1.0.", "24");
    let rules = ruleset(Default::default()).rules;
    start_connection_tracking(|| install_table(&rules, TableId::Connections)).expect("tracked");
    (node_udp, echoes)
}

fn build_dnat_table(hook: &str, service: SocketAddr) -> String {
    let rule = format!("ip daddr {} dnat to 10.244.0.2", service.ip());
    format!("table ip proxy {{ chain c {{ type nat hook {hook} priority -100; {rule}; }}; }}")
}

fn bind(address: &str) -> UdpSocket {
    UdpSocket::bind(address).expect("a socket")
}

#[test]
#[ignore = "needs root"]
fn flows_that_share_their_translated_addresses_keep_their_paths() {
    in_new_netns(|| {
        let namespaces = [(); 3].map(|()| Namespace::new());
        let service = SocketAddr::from(([10, 96, 0, 7], 80));
        let (node_udp, echoes) = start_udp_servers(&namespaces, service);
        let flow = bind("10.1.0.2:0");
        let path = ask(&flow, service, &echoes);
        let destination = echoes[0].local_addr().expect("bound");
        let direct = SocketPair { source: path.1, destination };
        ConntrackTable::udp().expect("opened").insert(direct, direct).expect("inserted");

        // The node gives the second of these another source port.
        let shared = bind("10.1.0.2:2000");
        let paths = [service, destination].map(|target| (target, ask(&shared, target, &echoes)));

        udp_flows::take_over(&node_udp, &[path.1.ip()], &[service].into()).expect("tried");
        for (target, path) in paths {
            respond(&shared, target, &echoes, path);
        }
        respond(&flow, service, &echoes, path);
        assert_eq!(echo(&flow, service, &echoes), path);
    });
}

#[test]
#[ignore = "needs root"]
fn a_socket_that_reuses_the_port_of_a_closed_one_gets_its_responses() {
    in_new_netns(|| {
        let namespaces = [(); 3].map(|()| Namespace::new());
        let service = SocketAddr::from(([10, 96, 0, 7], 80));
        let (node_udp, echoes) = start_udp_servers(&namespaces, service);
        let endpoint = echoes[0].local_addr().expect("bound");
        let reuse = |address| {
            let socket = bind(address);
            socket.connect(endpoint).expect("connected");
            let path = ask(&socket, endpoint, &echoes);
            (socket, path)
        };
        for address in ["10.1.0.2:512", "10.1.0.2:513"] {
            echo(&bind(address), service, &echoes);
        }
        let (renumbered, path) = reuse("10.1.0.2:512");
        assert_ne!(path.1.port(), 512);

        udp_flows::take_over(&node_udp, &[path.1.ip()], &[service].into()).expect("adopted");
        nft(&build_dnat_table("output", service));
        // An encrypted response would not pass the node's NAT.
        let has_nat = |entry: &_| is_translated(entry) || is_renumbered(entry);
        assert_eq!(node_udp.find(has_nat).expect("listed"), []);
        respond(&renumbered, endpoint, &echoes, path);
        assert_eq!(reuse("10.1.0.2:513").1.1.port(), 513);

        echo(&bind("10.1.0.2:514"), service, &echoes);
        let last = bind("10.1.0.2:515");
        echo(&last, service, &echoes);
        nft("delete table ip proxy");
        let drain = stop_connection_tracking("pod").expect("released");
        assert_eq!(reuse("10.1.0.2:514").1.1.port(), 514);
        drop(last);
        let (late, path) = reuse("10.1.0.2:515");
        assert_ne!(path.1.port(), 515);
        // The flow drains in turn, before the pod stops translating.
        let pod = ConntrackTable::udp().expect("opened");
        let is_late = |entry: &gm_firewall::conntrack::ConntrackEntry| {
            entry.is_draining && entry.reply.destination_port == Some(path.1.port())
        };
        while pod.find(is_late).expect("listed").is_empty() {
            assert!(has_table(&TableId::Connections.name("pod")));
            std::thread::sleep(Duration::from_millis(50));
        }
        respond(&late, endpoint, &echoes, path);
        drop(drain);
        assert!(!has_table(&TableId::Connections.name("pod")));
    });
}
