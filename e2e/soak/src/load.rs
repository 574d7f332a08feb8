//! Sends requests from the network namespaces of the client pods. The clients are threads, so
//! their results do not depend on the API server.

use std::fs::File;
use std::net::TcpStream;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use processes::ProcessRecord;

use crate::application::{OUTSIDE, Tier, Twin, Workload};
use crate::flow::{Flow, Kind};
use crate::history::{Denied, Request, Span, State};
use crate::manifests::Services;
use crate::requests::Client;
use crate::world::{World, processes_of};

/// Moves the calling thread into a running pod of `client`, and returns the pod's process.
fn enter(world: &World, twin: Twin, client: Option<Workload>) -> Option<ProcessRecord> {
    let pods = match client {
        Some(workload) => world.pods_of(twin, workload),
        None => world.pods_named(OUTSIDE, &Workload::Client1.name()),
    };
    let process = pods.iter().find_map(|pod| processes_of(pod, "sleep").pop())?;
    let network = File::open(format!("/proc/{}/ns/net", process.pid)).ok()?;
    setns(network, CloneFlags::CLONE_NEWNET).ok()?;
    Some(process)
}

/// Calls `work` on a thread in the client's pod, and again whenever the pod has gone. Calls
/// `without_pod` while there is none.
fn in_each_pod(
    world: &World,
    (twin, client): (Twin, Option<Workload>),
    work: impl Fn(ProcessRecord) + Sync,
    without_pod: impl Fn(),
) {
    while world.tick(Duration::from_secs(1)) {
        let run = || enter(world, twin, client).map(&work);
        if !matches!(std::thread::scope(|scope| scope.spawn(run).join()), Ok(Some(()))) {
            without_pod();
        }
    }
}

pub(crate) fn send(world: &World, services: &Services, twin: Twin, flow: Flow) {
    let record = |start, error| {
        let span = Span::new(start, world.now());
        world.history().requests.push(Request { twin, flow, span, error });
    };
    // On a dual-stack cluster, the second client uses the second IP version.
    let addresses = services.addresses(twin, flow.kind.servers()[0]);
    let server = addresses[usize::from(flow.client == Some(Workload::Client2)) % addresses.len()];
    let payload = match flow.client {
        Some(_) => format!("{}-{}", twin.marker(), flow.kind.name()),
        None => "public".to_owned(),
    };
    let interval = Duration::from_millis(match flow.kind {
        Kind::Udp => 100,
        Kind::Http => 500,
        _ => 1000,
    });
    let work = |process: ProcessRecord| {
        let mut client = Client::new(flow.kind, server, payload.clone());
        while world.tick(interval) && process.is_alive() {
            let start = world.now();
            let result = client.request();
            // A real client would have stopped with its pod.
            if process.is_alive() {
                record(start, result.err().map(|error| format!("{error:#}")));
            }
        }
    };
    let without_pod = || record(world.now(), Some("no client pod runs".to_owned()));
    in_each_pod(world, (twin, flow.client), work, without_pod);
}

/// Tries a connection of the protected copy whenever it should be denied, while `is_active`.
///
/// Otherwise the attempts would succeed, and `protect` would rightly refuse to break them.
pub(crate) fn try_denied(
    world: &World,
    services: &Services,
    denied: Denied,
    is_active: impl Fn() -> bool + Sync,
) {
    let (client, server) = match denied {
        Denied::ByNetworkPolicy => (Some(Workload::Client2), Workload::Primary),
        Denied::AsOutsider => (None, Workload::Etcd1),
    };
    let should_be_denied = || {
        let history = world.history();
        let is_protected = Tier::ALL.iter().all(|it| history.holds(&State::Protected(*it)));
        match denied {
            Denied::ByNetworkPolicy => history.enforces_policies || is_protected,
            Denied::AsOutsider => is_protected && history.holds(&State::Strict(Tier::Data)),
        }
    };
    let work = |process: ProcessRecord| {
        for address in services.addresses(Twin::Protected, server).iter().cycle() {
            if !(world.tick(Duration::from_millis(500)) && process.is_alive()) {
                break;
            }
            if is_active() && should_be_denied() {
                let start = world.now();
                let result = TcpStream::connect_timeout(address, Duration::from_millis(500));
                let span = Span::new(start, world.now());
                world.history().attempts.push((denied, span, result.is_ok()));
            }
        }
    };
    in_each_pod(world, (Twin::Protected, client), work, || {});
}
