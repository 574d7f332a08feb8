//! Tests management sessions, routing protocols and transit IKE traffic while a member is not
//! registered.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use e2e::rig::Rig;
use e2e::rig::resources::{encrypt_everything, with_members};
use serde_json::Value;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use testbed::error::LabError;
use testbed::namespace;

const LIMIT: Duration = Duration::from_secs(120);
/// IP protocol number of OSPF.
const OSPF: i32 = 89;

/// Returns the quickstart resources with an encrypt-everything rule and two members whose spec
/// includes `extra_spec`.
fn everything(more: &str) -> String {
    with_members(&encrypt_everything(), &[("branch", 2, more)])
}

/// Returns whether a member is in fail-close mode and has failed at least one registration attempt.
fn is_closed(status: &Value) -> bool {
    status["guard"]["closed"] == true && status["groups"][0]["failedAttempts"].as_u64() > Some(0)
}

/// Kills the key servers, restarts the member, and waits until it is in fail-close mode.
fn close(rig: &mut Rig, name: &str) {
    rig.kill_key_servers().expect("kill");
    rig.kill(name).expect("kill");
    rig.start_until(name, "the member to fail closed", is_closed)
        .expect("closed");
}

fn inside<T: Send>(namespace: &str, work: impl FnOnce() -> std::io::Result<T> + Send) -> T {
    let failed = |error: std::io::Error| LabError::Environment(error.to_string());
    namespace::inside(namespace, || work().map_err(failed)).expect("the socket operation succeeds")
}

fn say(from: &mut TcpStream, to: &mut TcpStream, words: &[u8]) {
    from.write_all(words).expect("sent");
    let mut read = vec![0; words.len()];
    to.set_read_timeout(Some(LIMIT)).expect("set");
    to.read_exact(&mut read).expect("received");
    assert_eq!(read, words);
}

/// Asserts that `payload` crosses a TCP connection in both directions.
fn talk(one: &mut TcpStream, other: &mut TcpStream, words: &[u8]) {
    say(one, other, words);
    say(other, one, words);
}

// GET VPN row 173
#[test]
#[ignore = "needs root"]
fn a_session_of_an_administrator_survives_while_the_member_is_not_registered() {
    let text = everything(
        "  failClosed: { presets: [] }\n  bypass: [{ name: ssh, protocol: TCP, sourcePorts: [\"22\"] }]\n",
    );
    let mut rig = Rig::up_text(&text, "session", None).expect("lab");
    let node = rig.lab.node("m-1").expect("node").clone();
    let address = SocketAddr::from((node.addresses.ipv4, 22));
    let listener = inside(&node.namespace, || TcpListener::bind(address));
    // The administrator connects from outside the group.
    let core = rig.lab.lab_name().core_namespace();
    let mut administrator = inside(&core, || TcpStream::connect_timeout(&address, LIMIT));
    let (mut session, _) = listener.accept().expect("accepted");
    talk(&mut administrator, &mut session, b"registered");
    close(&mut rig, "m-1");
    talk(&mut administrator, &mut session, b"not registered any more");
    // Only the bypassed port is open. A connection to another port of the member fails.
    let other = SocketAddr::from((node.addresses.ipv4, 23));
    let _listening = inside(&node.namespace, || TcpListener::bind(other));
    let refused = namespace::inside(&core, || {
        Ok(TcpStream::connect_timeout(&other, Duration::from_secs(1)).is_err())
    });
    assert!(refused.expect("the network namespace exists"));
}

/// Opens a raw OSPF socket with the given read timeout.
fn routing_socket(namespace: &str, address: Ipv4Addr, patience: Duration) -> Socket {
    inside(namespace, || {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(OSPF)))?;
        socket.bind(&SockAddr::from(SocketAddr::from((address, 0))))?;
        socket.set_read_timeout(Some(patience))?;
        Ok(socket)
    })
}

/// Sends `payload` as an OSPF packet, and returns whether the socket `to` received it.
fn greets(from: &Socket, to: &Socket, address: Ipv4Addr, words: &[u8]) -> bool {
    let destination = SockAddr::from(SocketAddr::from((address, 0)));
    if from.send_to(words, &destination).is_err() {
        return false;
    }
    let mut packet = [0_u8; 256];
    let mut reading = to;
    // The payload follows the 20-byte IP header.
    matches!(reading.read(&mut packet), Ok(length) if packet.get(20..length) == Some(words))
}

// GET VPN rows 169, 175
#[test]
#[ignore = "needs root"]
fn greetings_of_a_routing_protocol_go_on_while_the_member_is_not_registered() {
    for (list, closed, passes) in [
        ("[{ name: ospf, protocol: OSPF }]", "presets: []", true),
        ("[{ name: gre, protocol: GRE }]", "presets: []", false),
        // With `localBypass: Exclude`, the bypass list does not apply before the first
        // registration.
        (
            "[{ name: ospf, protocol: OSPF }]",
            "presets: [], localBypass: Exclude",
            false,
        ),
    ] {
        let text = everything(&format!("  failClosed: {{ {closed} }}\n  bypass: {list}\n"));
        let mut rig = Rig::up_text(&text, "adjacency", None).expect("lab");
        let node = rig.lab.node("m-1").expect("node").clone();
        let core = rig.lab.lab_name().core_namespace();
        let (own, gateway) = (node.addresses.ipv4, node.addresses.gateway_ipv4);
        // Use a short timeout only if the packet is expected to be dropped.
        let patience = if passes {
            LIMIT
        } else {
            Duration::from_secs(2)
        };
        let member = routing_socket(&node.namespace, own, patience);
        let router = routing_socket(&core, gateway, patience);
        close(&mut rig, "m-1");
        for _ in 0..3 {
            assert_eq!(
                greets(&member, &router, gateway, b"hello"),
                passes,
                "{list}"
            );
            assert_eq!(
                greets(&router, &member, own, b"hello too"),
                passes,
                "{list}"
            );
        }
    }
}

/// Moves the network namespace of `m-2` behind `m-1`, so that it reaches the key servers only
/// through `m-1`. Returns the namespace's name.
fn move_behind(rig: &mut Rig) -> String {
    let (first, second) = (
        rig.lab.node("m-1").expect("node").clone(),
        rig.lab.node("m-2").expect("node").clone(),
    );
    let behind = second.namespace.clone();
    let run = |rig: &Rig, node: &str, line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        rig.run(node, &words).expect(line);
    };
    // Connect `m-2` to `m-1` instead of the core.
    run(rig, "core", "ip link delete m-2");
    run(
        rig,
        "m-1",
        &format!("ip link add inner type veth peer name eth0 netns {behind}"),
    );
    run(
        rig,
        "m-1",
        &format!(
            "ip address add {}/24 dev inner",
            second.addresses.gateway_ipv4
        ),
    );
    run(rig, "m-1", "ip link set inner up");
    run(rig, "m-1", "sysctl -qw net.ipv4.ip_forward=1");
    run(
        rig,
        "m-2",
        &format!("ip address add {}/24 dev eth0", second.addresses.ipv4),
    );
    run(rig, "m-2", "ip link set eth0 up");
    run(
        rig,
        "m-2",
        &format!("ip route add default via {}", second.addresses.gateway_ipv4),
    );
    let network = Ipv4Addr::from(u32::from(second.addresses.ipv4) & 0xffff_ff00);
    run(
        rig,
        "core",
        &format!("ip route add {network}/24 via {}", first.addresses.ipv4),
    );
    behind
}

// GET VPN row 177
#[test]
#[ignore = "needs root"]
fn a_member_behind_a_closed_one_registers_only_when_that_one_frees_keying() {
    for (list, registers) in [
        ("[]", false),
        (
            "[{ name: keying, protocol: UDP, sourcePorts: [\"848\"], destinationPorts: [\"848\"] }]",
            true,
        ),
    ] {
        let text = everything(&format!(
            "  failClosed: {{ presets: [], allowClear: {list} }}\n"
        ));
        let mut rig = Rig::up_text(&text, "transit", None).expect("lab");
        rig.kill("m-1").expect("kill");
        rig.kill("m-2").expect("kill");
        move_behind(&mut rig);
        // Give `m-1` a wrong key, so that it stays in fail-close mode while the key servers keep
        // running.
        let node = rig.lab.node("m-1").expect("node").clone();
        let directory = node.configuration.parent().expect("directory").to_owned();
        std::fs::write(directory.join("psk.key"), "ab".repeat(32)).expect("written");
        rig.start_until("m-1", "m-1 to be rejected", is_closed)
            .expect("refused");
        rig.start_until("m-2", "m-2 to attempt registration", |status| {
            let group = &status["groups"][0];
            // The first attempt can fail even if IKE is allowed, so one failure is not conclusive.
            let enough = !registers && group["failedAttempts"].as_u64() >= Some(3);
            group["registered"] == true || enough
        })
        .expect("m-2 registers or fails three times");
        let status = rig.member("m-2").expect("status");
        assert_eq!(status["groups"][0]["registered"], registers, "{list}");
    }
}
