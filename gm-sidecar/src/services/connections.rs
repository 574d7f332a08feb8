//! UDP through Services whose endpoint is gone.
//!
//! The kernel asks the rules for the first packet of a connection only, and sees no end of UDP: a client that keeps sending
//! keeps its endpoint. So what leads to something that is no endpoint of its Service any more is taken out of the connection
//! tracking table, and its next packet is translated again. TCP is left alone: a connection to an endpoint that shuts down
//! may come to its end.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use crds::services::{ServiceProtocol, Services};
use netlink_packet_netfilter::conntrack::Protocol;

use crate::netfilter::connections;

/// Endpoints by the address and port that clients send to.
type Places = BTreeMap<SocketAddr, BTreeSet<SocketAddr>>;

/// Forgets UDP connections to places of `services`, or of those `before` them, that lead to none of its endpoints. Answers
/// how many.
pub(super) fn forget_stale(before: &Services, services: &Services) -> io::Result<usize> {
    let mut places = Places::new();
    note_places(&mut places, before, false);
    note_places(&mut places, services, true);
    if places.is_empty() {
        return Ok(0);
    }
    connections::forget(|sent, answered| {
        let place = sent.destination.zip(sent.destination_port);
        let endpoints = place.and_then(|place| places.get(&place.into()));
        let both = endpoints.zip(answered.source.zip(answered.source_port));
        sent.protocol == Some(Protocol::Udp)
            && both.is_some_and(|(endpoints, endpoint)| !endpoints.contains(&endpoint.into()))
    })
}

/// Adds where clients of UDP Services send to; with `still`, also the endpoints.
fn note_places(places: &mut Places, services: &Services, still: bool) {
    for service in &services.services {
        let ports = service.ports.iter();
        for port in ports.filter(|port| port.protocol == ServiceProtocol::Udp) {
            for place in super::places(services, service, port) {
                let endpoints = places.entry(place).or_default();
                if still {
                    let known = port.endpoints.iter();
                    endpoints.extend(known.map(|it| SocketAddr::new(it.address, it.port)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
    use std::time::Duration;

    use crds::services::{Endpoint, EndpointState, Service, ServicePort};

    use super::super::install;
    use super::*;
    use crate::own_network::{in_own_network, ip};

    const CLUSTER_IP: [u8; 4] = [10, 96, 0, 7];

    fn endpoint(last: u8) -> Endpoint {
        Endpoint {
            address: IpAddr::from([10, 244, 0, last]),
            port: 5300,
            state: EndpointState::Ready,
        }
    }

    /// A Service for UDP and TCP with these endpoints.
    fn service(endpoints: &[u8]) -> Services {
        let port = |protocol| ServicePort {
            protocol,
            port: 53,
            node_port: None,
            endpoints: endpoints.iter().map(|last| endpoint(*last)).collect(),
        };
        Services {
            node_addresses: Vec::new(),
            services: vec![Service {
                name: "shop/names".to_owned(),
                addresses: vec![IpAddr::from(CLUSTER_IP)],
                affinity_seconds: None,
                ports: vec![port(ServiceProtocol::Udp), port(ServiceProtocol::Tcp)],
            }],
        }
    }

    fn udp_server(last: u8) -> UdpSocket {
        let server = UdpSocket::bind((IpAddr::from([10, 244, 0, last]), 5300)).expect("a server");
        let patience = Duration::from_secs(30);
        server
            .set_read_timeout(Some(patience))
            .expect("an open socket");
        server
    }

    /// In a network namespace of the thread's own, with everybody on its loopback.
    #[test]
    #[ignore = "needs root"]
    fn udp_leaves_an_endpoint_that_is_gone_and_a_tcp_connection_to_it_goes_on() {
        in_own_network(|| {
            for words in [
                "link set lo up",
                "address add 10.244.0.3/32 dev lo",
                "address add 10.244.0.4/32 dev lo",
                "address add 10.244.0.9/32 dev lo",
                "route add 10.96.0.0/16 dev lo src 10.244.0.9",
            ] {
                ip(words);
            }
            let (gone, stays) = (udp_server(3), udp_server(4));
            let listener = TcpListener::bind(("10.244.0.3", 5300)).expect("a server");
            let (before, after) = (service(&[3]), service(&[4]));
            install("pod", &Services::default(), &before).expect("rules");

            let client = UdpSocket::bind(("10.244.0.9", 0)).expect("a client");
            client
                .connect((IpAddr::from(CLUSTER_IP), 53))
                .expect("connect");
            let mut stream = TcpStream::connect((IpAddr::from(CLUSTER_IP), 53)).expect("connect");
            let (mut served, _) = listener.accept().expect("a connection");
            let mut octet = [0; 1];
            client.send(b"1").expect("send");
            let (_, from) = gone.recv_from(&mut octet).expect("the first datagram");
            gone.send_to(b"a", from).expect("send");
            client.recv(&mut octet).expect("an answer");

            install("pod", &before, &after).expect("rules");
            client.send(b"2").expect("send");
            stays.recv_from(&mut octet).expect("the second datagram");
            assert_eq!(&octet, b"2");
            stream.write_all(b"3").expect("write");
            served.read_exact(&mut octet).expect("the old connection");
            assert_eq!(&octet, b"3");

            // Nobody remembers a Service that is gone either.
            assert_eq!(
                forget_stale(&after, &Services::default()).expect("the kernel"),
                1
            );
        });
    }
}
