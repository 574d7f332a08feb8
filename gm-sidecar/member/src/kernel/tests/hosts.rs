//! These tests also run with other versions of `nft`.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use crds::services::ServiceProtocol::Udp;

use crate::kernel::netfilter::nft::HAS_CRASHED;
use crate::kernel::netfilter::{connect, messages};
use crate::test_support::test_netns::{in_new_netns, nft};
use crate::test_support::test_pod::Fate::Encrypted;
use crate::test_support::test_pod::{TestPod, address, socket};

#[test]
#[ignore = "needs root"]
fn a_host_spreads_new_flows_over_all_endpoints_of_a_service() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&["10.1.0.2", "fd01::1"]);
        pod.become_host();
        for (service, member) in [("10.96.0.7", "10.1.0.2"), ("fd01::7", "fd01::1")] {
            // Five endpoints take effect through netlink, and 17 through new rules.
            for count in [1, 5, 17] {
                let ports = 100..100 + count;
                let endpoints = ports.clone().map(|port| SocketAddr::new(address(member), port));
                pod.set_service(Udp, Some(service), endpoints);
                let counters = ports.map(|port| {
                        format!("counter to_{port} {{ }}\nchain to_{port} {{ type filter hook postrouting priority 0; udp dport {port} counter name to_{port}; }}\n")
                    });
                nft(&format!(
                    "table inet ports\ndelete table inet ports\ntable inet ports {{\n{}}}",
                    counters.collect::<String>()
                ));
                let sockets: Vec<_> = (0..500).map(|_| socket()).collect();
                for socket in &sockets {
                    assert_eq!(pod.send(socket, service), Encrypted, "{service}");
                }
                let counts =
                    connect().and_then(|socket| messages::read_packet_counts(&socket, "ports"));
                let counts = counts.expect("counters");
                assert_eq!(counts.values().sum::<u64>(), 500, "{counts:?}");
                assert!(counts.values().all(|packets| *packets > 0), "{counts:?}");
                crate::kernel::netfilter::conntrack::delete_matching(|_| true).expect("flushed");
            }
        }
        assert!(!HAS_CRASHED.load(Ordering::Relaxed));
    });
}
