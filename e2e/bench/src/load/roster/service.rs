//! Sends connections through a Service in another namespace that has members and outsiders as
//! endpoints.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, ClusterCapture, NODES};
use serde_json::json;
use testbed::namespace::run_in;

use super::application::{Application, PUBLIC_PORT, PodKind, TIMEOUT, TestPod};

const CONNECTIONS: u32 = 2000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a connection and returns the number of the endpoint that responded.
type Request = fn(SocketAddr) -> io::Result<u8>;

pub(super) fn run(application: &Application<'_>) -> Result<()> {
    // The first round has no members and serves as the control.
    [PodKind::Outsider, PodKind::Node, PodKind::Sidecar]
        .into_iter()
        .try_for_each(|kind| measure(application, kind))
}

fn measure(application: &Application<'_>, kind: PodKind) -> Result<()> {
    let api = &application.api;
    let client = TestPod::start(&application.web, kind, NODES[0], "true")?;
    let name = &client.name;
    let kinds = [kind, kind, PodKind::Outsider, PodKind::Outsider];
    let mut endpoints = Vec::new();
    for (number, (kind, node)) in (0..).zip(kinds.into_iter().zip(NODES.iter().cycle())) {
        let pod = TestPod::start(api, kind, node, "true")?;
        run_in(&pod.netns.name, || Ok(serve(number)))??;
        api.kubectl(&["label", "pod", &pod.name, &format!("service={name}")])?;
        endpoints.push(pod);
    }
    let ports = ["TCP", "UDP"].map(|protocol| {
        json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": 80, "targetPort": PUBLIC_PORT })
    });
    let spec = json!({ "selector": { "service": name }, "ports": ports });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });

    let capture = |pods: &[TestPod<'_>]| {
        let addresses = pods.iter().map(|pod| pod.ip).chain([client.ip]);
        ClusterCapture::start(application.cluster, &*NODES).inspect(|it| it.add_members(addresses))
    };
    let members = capture(&endpoints[..2])?;
    let outsiders = capture(&endpoints[2..])?;
    api.apply(&service.to_string())?;
    let ip = &api.json(&["service", name])?["spec"]["clusterIP"];
    let address = SocketAddr::new(ip.as_str().context("no cluster IP")?.parse()?, 80);
    let send = |request: Request, count| -> Result<Vec<u8>> {
        let all = || (0..count).map(|_| request(address));
        Ok(run_in(&client.netns.name, || Ok(all().collect::<io::Result<_>>()))??)
    };
    Cluster::wait_for("all endpoints to respond", TIMEOUT, || {
        let responders = BTreeSet::from_iter(send(request_tcp, 40)?);
        Ok((responders.len() == kinds.len()).then_some(()))
    })?;
    for (protocol, request) in [("TCP", request_tcp as Request), ("UDP", request_udp)] {
        let mut percent = [0.0; 4];
        for number in send(request, CONNECTIONS).context(protocol)? {
            percent[usize::from(number)] += 100.0 / f64::from(CONNECTIONS);
        }
        println!("  {kind:?}, {protocol}: {CONNECTIONS} responses; by endpoint {percent:.1?} %");
    }
    let plaintext = members.finish()?.plaintext;
    let esp = outsiders.finish()?.esp;
    println!(
        "  {kind:?}: {plaintext} unencrypted with the first two endpoints, {esp} ESP with the others"
    );
    ensure!(esp == 0 && (plaintext > 0) == (kind == PodKind::Outsider));
    Ok(())
}

/// Responds to every connection and datagram with `number` until this process exits.
fn serve(number: u8) -> io::Result<()> {
    let listener = TcpListener::bind(("0.0.0.0", PUBLIC_PORT))?;
    let socket = UdpSocket::bind(("0.0.0.0", PUBLIC_PORT))?;
    std::thread::spawn(move || listener.incoming().try_for_each(|it| it?.write_all(&[number])));
    std::thread::spawn(move || -> io::Result<()> {
        loop {
            socket.send_to(&[number], socket.recv_from(&mut [0])?.1)?;
        }
    });
    Ok(())
}

fn request_tcp(to: SocketAddr) -> io::Result<u8> {
    let mut stream = TcpStream::connect_timeout(&to, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut response = [0];
    stream.read_exact(&mut response)?;
    Ok(response[0])
}

fn request_udp(to: SocketAddr) -> io::Result<u8> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.send(&[0])?;
    let mut response = [0];
    socket.recv(&mut response)?;
    Ok(response[0])
}
