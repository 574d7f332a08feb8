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

const TIMEOUT: Duration = Duration::from_secs(120);
/// IP protocol number of OSPF.
const OSPF: i32 = 89;

/// Returns the quickstart resources with an encrypt-everything rule and two members whose spec
/// includes `extra_spec`.
fn encrypt_all_resources(extra_spec: &str) -> String {
    with_members(&encrypt_everything(), &[("branch", 2, extra_spec)])
}

/// Returns whether a member is in fail-close mode and has failed at least one registration attempt.
fn is_fail_closed(status: &Value) -> bool {
    status["guard"]["closed"] == true && status["groups"][0]["failedAttempts"].as_u64() > Some(0)
}

/// Kills the key servers, restarts the member, and waits until it is in fail-close mode.
fn force_fail_close(rig: &mut Rig, name: &str) {
    rig.kill_key_servers().expect("kill");
    rig.kill(name).expect("kill");
    rig.start_until(name, "the member to fail closed", is_fail_closed).expect("closed");
}

fn run_in_netns<T: Send>(namespace: &str, work: impl FnOnce() -> std::io::Result<T> + Send) -> T {
    let failed = |error: std::io::Error| LabError::Environment(error.to_string());
    namespace::run_in(namespace, || work().map_err(failed)).expect("the socket operation succeeds")
}

fn assert_delivered(from: &mut TcpStream, to: &mut TcpStream, payload: &[u8]) {
    from.write_all(payload).expect("sent");
    let mut received = vec![0; payload.len()];
    to.set_read_timeout(Some(TIMEOUT)).expect("set");
    to.read_exact(&mut received).expect("received");
    assert_eq!(received, payload);
}

/// Asserts that `payload` crosses a TCP connection in both directions.
fn assert_round_trip(client: &mut TcpStream, server: &mut TcpStream, payload: &[u8]) {
    assert_delivered(client, server, payload);
    assert_delivered(server, client, payload);
}

// GET VPN row 173
#[test]
#[ignore = "needs root"]
fn ssh_session_survives_while_member_is_unregistered() {
    let text = encrypt_all_resources(
        "  failClosed: { presets: [] }\n  bypass: [{ name: ssh, protocol: TCP, sourcePorts: [\"22\"] }]\n",
    );
    let mut rig = Rig::up_from_yaml(&text, "session", None).expect("lab");
    let node = rig.lab.node("m-1").expect("node").clone();
    let address = SocketAddr::from((node.addresses.ipv4, 22));
    let listener = run_in_netns(&node.namespace, || TcpListener::bind(address));
    // The administrator connects from outside the group.
    let core = rig.lab.name.core_router_netns_name();
    let mut administrator = run_in_netns(&core, || TcpStream::connect_timeout(&address, TIMEOUT));
    let (mut session, _) = listener.accept().expect("accepted");
    assert_round_trip(&mut administrator, &mut session, b"registered");
    force_fail_close(&mut rig, "m-1");
    assert_round_trip(&mut administrator, &mut session, b"not registered any more");
    // Only the bypassed port is open. A connection to another port of the member fails.
    let other = SocketAddr::from((node.addresses.ipv4, 23));
    let _listening = run_in_netns(&node.namespace, || TcpListener::bind(other));
    let refused = namespace::run_in(&core, || {
        Ok(TcpStream::connect_timeout(&other, Duration::from_secs(1)).is_err())
    });
    assert!(refused.expect("the network namespace exists"));
}

/// Opens a raw OSPF socket with the given read timeout.
fn ospf_socket(namespace: &str, address: Ipv4Addr, timeout: Duration) -> Socket {
    run_in_netns(namespace, || {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(OSPF)))?;
        socket.bind(&SockAddr::from(SocketAddr::from((address, 0))))?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(socket)
    })
}

/// Sends `payload` as an OSPF packet, and returns whether the socket `to` received it.
fn is_hello_delivered(from: &Socket, to: &Socket, address: Ipv4Addr, payload: &[u8]) -> bool {
    let destination = SockAddr::from(SocketAddr::from((address, 0)));
    if from.send_to(payload, &destination).is_err() {
        return false;
    }
    let mut packet = [0_u8; 256];
    let mut reader = to;
    // The payload follows the 20-byte IP header.
    matches!(reader.read(&mut packet), Ok(length) if packet.get(20..length) == Some(payload))
}

// GET VPN rows 169, 175
#[test]
#[ignore = "needs root"]
fn ospf_hellos_pass_bypass_while_member_is_unregistered() {
    for (bypass, fail_closed, passes) in [
        ("[{ name: ospf, protocol: OSPF }]", "presets: []", true),
        ("[{ name: gre, protocol: GRE }]", "presets: []", false),
        // With `localBypass: Exclude`, the bypass list does not apply before the first
        // registration.
        ("[{ name: ospf, protocol: OSPF }]", "presets: [], localBypass: Exclude", false),
    ] {
        let text = encrypt_all_resources(&format!(
            "  failClosed: {{ {fail_closed} }}\n  bypass: {bypass}\n"
        ));
        let mut rig = Rig::up_from_yaml(&text, "adjacency", None).expect("lab");
        let node = rig.lab.node("m-1").expect("node").clone();
        let core = rig.lab.name.core_router_netns_name();
        let member_address = node.addresses.ipv4;
        let gateway = node.addresses.gateway_ipv4;
        // Use a short timeout only if the packet is expected to be dropped.
        let timeout = if passes { TIMEOUT } else { Duration::from_secs(2) };
        let member = ospf_socket(&node.namespace, member_address, timeout);
        let router = ospf_socket(&core, gateway, timeout);
        force_fail_close(&mut rig, "m-1");
        for _ in 0..3 {
            assert_eq!(is_hello_delivered(&member, &router, gateway, b"hello"), passes, "{bypass}");
            assert_eq!(
                is_hello_delivered(&router, &member, member_address, b"hello too"),
                passes,
                "{bypass}"
            );
        }
    }
}

/// Moves the network namespace of `m-2` behind `m-1`, so that it reaches the key servers only
/// through `m-1`. Returns the namespace's name.
fn move_behind_gateway(rig: &mut Rig) -> String {
    let first = rig.lab.node("m-1").expect("node").clone();
    let second = rig.lab.node("m-2").expect("node").clone();
    let behind = second.namespace.clone();
    let run = |rig: &Rig, node: &str, line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        rig.run(node, &words).expect(line);
    };
    // Connect `m-2` to `m-1` instead of the core.
    run(rig, "core", "ip link delete m-2");
    run(rig, "m-1", &format!("ip link add inner type veth peer name eth0 netns {behind}"));
    run(rig, "m-1", &format!("ip address add {}/24 dev inner", second.addresses.gateway_ipv4));
    run(rig, "m-1", "ip link set inner up");
    run(rig, "m-1", "sysctl -qw net.ipv4.ip_forward=1");
    run(rig, "m-2", &format!("ip address add {}/24 dev eth0", second.addresses.ipv4));
    run(rig, "m-2", "ip link set eth0 up");
    run(rig, "m-2", &format!("ip route add default via {}", second.addresses.gateway_ipv4));
    let network = Ipv4Addr::from(u32::from(second.addresses.ipv4) & 0xffff_ff00);
    run(rig, "core", &format!("ip route add {network}/24 via {}", first.addresses.ipv4));
    behind
}

// GET VPN row 177
#[test]
#[ignore = "needs root"]
fn member_behind_fail_closed_gateway_registers_only_if_ike_is_allowed() {
    for (list, registers) in [
        ("[]", false),
        (
            "[{ name: keying, protocol: UDP, sourcePorts: [\"848\"], destinationPorts: [\"848\"] }]",
            true,
        ),
    ] {
        let text = encrypt_all_resources(&format!(
            "  failClosed: {{ presets: [], allowClear: {list} }}\n"
        ));
        let mut rig = Rig::up_from_yaml(&text, "transit", None).expect("lab");
        rig.kill("m-1").expect("kill");
        rig.kill("m-2").expect("kill");
        move_behind_gateway(&mut rig);
        // Give `m-1` a wrong key, so that it stays in fail-close mode while the key servers keep
        // running.
        let node = rig.lab.node("m-1").expect("node").clone();
        let directory = node.configuration.parent().expect("directory").to_owned();
        std::fs::write(directory.join("psk.key"), "ab".repeat(32)).expect("written");
        rig.start_until("m-1", "m-1 to be rejected", is_fail_closed).expect("refused");
        rig.start_until("m-2", "m-2 to attempt registration", |status| {
            let group = &status["groups"][0];
            // The first attempt can fail even if IKE is allowed, so one failure is not conclusive.
            let failed_repeatedly = !registers && group["failedAttempts"].as_u64() >= Some(3);
            group["registered"] == true || failed_repeatedly
        })
        .expect("m-2 registers or fails three times");
        let status = rig.member_status("m-2").expect("status");
        assert_eq!(status["groups"][0]["registered"], registers, "{list}");
    }
}
