//! Checks that replaced traffic keys are erased from a member's memory.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, example_path};
use gikev2::Secret;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::initiator::{Config, Event, IkeSaPurpose, Initiator, RegistrationParameters};
use gikev2::wire::{IdType, Identification};
use runtime::{clock, entropy};
use testbed::namespace;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches the group's traffic keys by registering with the credentials of `member`, whose process
/// must not be running.
fn fetch_traffic_keys(rig: &Rig, member: &str) -> Vec<Secret> {
    let node = rig.lab.node(member).expect("node");
    let key = std::fs::read_to_string(node.configuration.with_file_name("psk.key"));
    let key = hex::decode(key.expect("a key").trim()).expect("hexadecimal");
    let parameters = RegistrationParameters {
        group: Identification::from_group_id(rig.lab.groups[0].policy.group_id),
        capabilities: Vec::new(),
        sender_ids: Some(1),
        supports_rekey_acks: false,
        used_traffic_keys: Vec::new(),
    };
    let config = Config::new(
        Identification::from_fqdn(node.identity.trim_start_matches("FQDN:")),
        Credentials::PreSharedKey(Secret::new(key)),
        vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
        IkeSaPurpose::Registration(parameters),
    );
    let bind = || Ok(UdpSocket::bind((node.addresses.ipv4, 848)).expect("bound"));
    let socket = namespace::run_in(&node.namespace, bind).expect("a namespace");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let local = socket.local_addr().expect("bound");
    let server = SocketAddr::from((rig.lab.node("ks-0").expect("node").addresses.ipv4, 848));
    let mut initiator = Initiator::new(config, local, server, clock::now(), &mut entropy::fill);
    let mut buffer = vec![0; 65_535];
    loop {
        while let Some(transmit) = initiator.poll_transmit() {
            socket.send_to(&transmit.payload, transmit.remote).expect("sent");
        }
        let (length, remote) = socket.recv_from(&mut buffer).expect("a response");
        let now = clock::now();
        let unix = clock::since_epoch().as_secs();
        initiator.handle_datagram(now, unix, local, remote, &buffer[..length], &mut entropy::fill);
        while let Some(event) = initiator.poll_event() {
            match event {
                Event::Registered(registration) => {
                    return registration.data.into_iter().map(|(_, key)| key).collect();
                }
                Event::Authenticated { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn no_copy_of_a_replaced_traffic_key_is_left_in_a_member() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "memory", Some(3)).expect("lab");
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
    let process = rig.lab.node("m-1").expect("node").process;
    let pid = process.expect("m-1 is running").pid.try_into().expect("a process ID");
    rig.kill("m-3").expect("killed");
    // The first round checks keys received at registration. The second round checks keys received
    // in a rekey.
    for _ in 0..2 {
        let keys = fetch_traffic_keys(&rig, "m-3");
        // Search for each 16-byte half. An AES key schedule starts with the key, but the halves may
        // not be adjacent.
        let halves = || keys.iter().flat_map(|key| key.as_bytes()[..32].chunks(16));
        let copies = || -> usize {
            halves().map(|half| processes::count_copies_in_memory(pid, half).expect("memory")).sum()
        };
        for (from, to) in [("m-1", "m-2"), ("m-2", "m-1")] {
            let traffic = rig.start_traffic(from, to, 200).expect("traffic");
            traffic.wait_for_packets(100).expect("received");
            traffic.stop().expect("traffic");
        }
        assert!(copies() >= halves().count());
        let replace = RekeyRequest { replace: true, ..RekeyRequest::default() };
        rig.rekey(&replace).expect("committed");
        Rig::wait_for("the keys to be erased", TIMEOUT, || match copies() {
            0 => Ok(Some(())),
            left => anyhow::bail!("{left} copies are left"),
        })
        .expect("erased");
    }
}
