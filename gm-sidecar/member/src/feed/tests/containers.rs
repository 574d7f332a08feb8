//! Containers inside a pod, behind the pod's own masquerade rule.

use std::io::Read;
use std::net::{Shutdown, SocketAddr};

use gm_firewall::layout::TUN_FLOW;

use super::*;
use crate::kernel::netfilter::conntrack_table::{ConntrackTable, SocketPair};
use crate::test_support::test_netns::Namespace;

fn add_container(pod: &TestPod, masqueraded: &str) -> Namespace {
    let container = Namespace::new();
    ip(&format!("link add eth0 up type veth peer docker0 netns {}", pod.own.path()));
    ip("address add 172.17.0.2/16 dev eth0");
    ip("route add default via 172.17.0.1");
    pod.own.enter();
    nft(&format!(
        "table ip docker {{ chain c {{ type nat hook postrouting priority 100; {masqueraded} masquerade random; }}; }}; \
         insert rule inet observer c ip saddr != 10.1.0.9 accept"
    ));
    ip("address add 172.17.0.1/16 dev docker0");
    ip("link set docker0 up");
    wait_until("the pod to forward", || {
        let rules = pod.kernel.desired_rules();
        rules.is_forwarding && rules.host_has_snat
    });
    pod.flush();
    container
}

#[test]
#[ignore = "needs root"]
fn containers_reach_members_encrypted_from_the_address_of_the_pod() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        pod.set_service(Udp, Some(SERVICE), [(address(PEER), 53).into()]);
        add_container(&pod, "oifname eth0").enter();
        let inner = socket();
        pod.own.enter();
        for (to, expected) in [(PEER, [1, 0]), (SERVICE, [2, 0]), ("10.1.0.3", [2, 1])] {
            inner.send_to(b"secret", (to, 53)).expect("sent");
            wait_until(to, || pod.counts() == expected);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_masqueraded_connection_survives_the_start_of_encryption() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let destination = SocketAddr::from((address(PEER), 53));
        let listener = pod.far_away(|| TcpListener::bind(destination)).expect("a server");
        add_container(&pod, "oifname != docker0").enter();
        let client = TcpStream::connect(destination).expect("connected");
        let (mut server, source) = listener.accept().expect("accepted");
        pod.own.enter();

        pod.change(|it| it.members.extend([address(PEER)]));
        // Conntrack creates no entry for a FIN.
        client.shutdown(Shutdown::Write).expect("closed");
        let table = ConntrackTable::tcp().expect("conntrack");
        let reply = SocketPair { source, destination }.reversed();
        wait_until("the new entry", || {
            table.get(reply).expect("read").is_some_and(|it| it.mark & TUN_FLOW != 0)
        });
        // This pod has no keys, so only plaintext can arrive.
        pod.change(|it| it.steps = [(address(PEER), InboundOnly)].into());
        server.set_nonblocking(true).expect("a socket");
        wait_until("the FIN", || server.read(&mut [0]).is_ok_and(|it| it == 0));
    });
}

#[test]
#[ignore = "needs root"]
fn a_masqueraded_flow_loses_nothing_when_encryption_stops() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        add_container(&pod, "oifname != docker0").enter();
        let inner = socket();
        pod.own.enter();
        for (step, expected) in [(InboundOptional, [1, 0]), (InboundOnly, [1, 1])] {
            pod.change(|it| it.steps = [(address(PEER), step)].into());
            inner.send_to(b"secret", (PEER, 53)).expect("sent");
            wait_until("the datagram", || pod.counts() == expected);
        }
    });
}
