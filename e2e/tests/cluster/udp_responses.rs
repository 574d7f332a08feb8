//! Sends generated UDP loads through `protect` and `unprotect`, beside a plain twin.
//!
//! `GETVPN_SEED` chooses the loads, and `GETVPN_CYCLES` the number of cycles.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterCapture, Namespace, PodNetns};
use e2e::traffic::CANARY;
use testbed::namespace::run_in;

use crate::NODES;
use crate::applications::{attach, create_namespace, create_service};
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(200);
/// The Service has port 80.
const SERVER_PORT: u16 = 7000;
/// A request without a response after this time is lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
const TICK: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug)]
struct Load {
    uses_service: bool,
    /// Whether each request has a new socket, as a resolver's does.
    has_new_sockets: bool,
    interval: Duration,
    response_millis: u16,
}

/// Returns each combination of target, socket and speed, with random rates and delays.
fn generate_loads(rng: &mut fastrand::Rng) -> Vec<Load> {
    let generate = |bits: u8| Load {
        uses_service: bits & 1 != 0,
        has_new_sockets: bits & 2 != 0,
        interval: Duration::from_millis(rng.u64(15..50)),
        response_millis: if bits & 4 == 0 { rng.u16(..20) } else { rng.u16(600..=1000) },
    };
    (0..8).map(generate).collect()
}

fn bind(network: &PodNetns, port: u16) -> UdpSocket {
    run_in(&network.name, || Ok(UdpSocket::bind(("0.0.0.0", port))))
        .expect("a network")
        .expect("a socket")
}

/// Returns each request after the milliseconds that it starts with, until the test ends.
fn serve(network: &PodNetns) {
    let socket = bind(network, SERVER_PORT);
    socket.set_read_timeout(Some(TICK)).expect("set");
    std::thread::spawn(move || {
        let mut pending = BTreeMap::new();
        let mut buffer = [0; 128];
        for number in 0_u64.. {
            if let Ok((length, client)) = socket.recv_from(&mut buffer) {
                let delay =
                    Duration::from_millis(u16::from_be_bytes([buffer[0], buffer[1]]).into());
                pending
                    .insert((Instant::now() + delay, number), (buffer[..length].to_vec(), client));
            }
            for (_, (request, client)) in pending.extract_if(..(Instant::now(), 0), |_, _| true) {
                // The client counts what does not arrive.
                let _ = socket.send_to(&request, client);
            }
        }
    });
}

fn build_request(millis: u16, number: u64) -> Vec<u8> {
    [&millis.to_be_bytes()[..], &number.to_be_bytes(), CANARY].concat()
}

/// Sends until `is_done`, and returns the start times of the lost requests. Call this in the client's
/// network.
fn call(load: Load, to: SocketAddr, is_done: &AtomicBool, sent: &AtomicU64) -> Vec<Instant> {
    let mut sockets = VecDeque::new();
    let mut pending = BTreeMap::new();
    let mut next = Instant::now();
    let mut buffer = [0; 128];
    for number in 0_u64.. {
        let now = Instant::now();
        if is_done.load(Relaxed) {
            if pending.is_empty() || now > next + RESPONSE_TIMEOUT {
                break;
            }
        } else if now >= next {
            next = now + load.interval;
            if load.has_new_sockets || sockets.is_empty() {
                let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
                socket.connect(to).and_then(|()| socket.set_nonblocking(true)).expect("connected");
                sockets.push_back((socket, now));
            }
            // A request that cannot be sent counts as lost.
            let _ = sockets[sockets.len() - 1].0.send(&build_request(load.response_millis, number));
            pending.insert(number, now);
            sent.fetch_add(1, Relaxed);
        }
        sockets.retain(|(socket, opened)| {
            let mut is_answered = false;
            while socket.recv(&mut buffer).is_ok() {
                pending.remove(&u64::from_be_bytes(buffer[2..10].try_into().expect("eight bytes")));
                is_answered = true;
            }
            !load.has_new_sockets || !(is_answered || now > *opened + RESPONSE_TIMEOUT)
        });
        std::thread::sleep(TICK);
    }
    pending.into_values().collect()
}

struct Application<'a> {
    namespace: Namespace<'a>,
    client: (PodNetns, IpAddr),
    server: (PodNetns, IpAddr),
    service: SocketAddr,
    /// It stays open from the start.
    old_socket: UdpSocket,
}

impl<'a> Application<'a> {
    fn start(cluster: &'a Cluster, name: &str) -> Self {
        let namespace =
            create_namespace(cluster, name, &[("client", 0), ("server", 1), ("spare", 1)]);
        let address = create_service(&namespace, "server").parse().expect("an address");
        let [client, server] = ["client", "server"].map(|pod| attach(&namespace, pod));
        serve(&server.0);
        let old_socket = bind(&client.0, 0);
        let service = SocketAddr::new(address, 80);
        old_socket.connect(service).expect("connected");
        old_socket.set_read_timeout(Some(Duration::from_secs(1))).expect("set");
        let application = Self { namespace, client, server, service, old_socket };
        application.wait_for_old_socket();
        application
    }

    fn wait_for_old_socket(&self) {
        let ask = || {
            self.old_socket.send(&build_request(0, 0))?;
            Ok(Some(self.old_socket.recv(&mut [0; 128])?))
        };
        Cluster::wait_for("a response", TIMEOUT, ask).expect("served");
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn protect_and_unprotect_lose_no_response_that_the_plain_twin_delivers() {
        let read =
            |name, default| std::env::var(name).map_or(default, |text| text.parse().expect(name));
        let seed = read("GETVPN_SEED", 1);
        let loads = generate_loads(&mut fastrand::Rng::with_seed(seed));
        println!("seed {seed}: {loads:#?}");
        let cluster = Cluster::connect().expect("a cluster");
        let home = create_namespace(&cluster, "e2e-udp-group", &[]);
        let twins = ["e2e-udp", "e2e-udp-plain"].map(|name| Application::start(&cluster, name));
        let protected = &twins[0];
        let plugin = Plugin::new(&home);
        let group = format!("{}/all", home.name);
        let started = Instant::now();
        let run = |command: &str, options: &[&str]| {
            println!("{:?}: {command}", started.elapsed());
            let arguments =
                [&[command, "namespace", "--timeout=5m", &protected.namespace.name], options];
            let (code, output, error) = plugin.run(&arguments.concat(), None);
            assert_eq!(code, 0, "{output}{error}");
        };
        let is_done = AtomicBool::new(false);
        let sent = [(); 2].map(|()| AtomicU64::new(0));
        let wait_for_requests = |count| {
            let goal = sent[0].load(Relaxed) + count;
            let is_reached = || Ok((sent[0].load(Relaxed) > goal).then_some(()));
            Cluster::wait_for("requests", TIMEOUT, is_reached).expect("sent");
        };

        let [lost, lost_by_twin] = std::thread::scope(|scope| {
            let stop = crate::outages::fixture::OnDrop::new(|| is_done.store(true, Relaxed));
            let clients = [0, 1].map(|index| {
                let (twin, sent, is_done) = (&twins[index], &sent[index], &is_done);
                let network = &twin.client.0.name;
                let start = |load: &Load| {
                    let load = *load;
                    let to = if load.uses_service {
                        twin.service
                    } else {
                        (twin.server.1, SERVER_PORT).into()
                    };
                    scope.spawn(move || {
                        (load, run_in(network, || Ok(call(load, to, is_done, sent))))
                    })
                };
                loads.iter().map(start).collect::<Vec<_>>()
            });
            wait_for_requests(500);
            for cycle in 0..read("GETVPN_CYCLES", 2) {
                run("protect", &["--group", &group, "--placement=node", "--hold-seconds=3"]);
                let capture = ClusterCapture::start(&cluster, &*NODES).expect("captures");
                capture.add_members([protected.client.1, protected.server.1]);
                wait_for_requests(500);
                protected.wait_for_old_socket();
                let counts = capture.finish().expect("a complete capture");
                assert!(counts.plaintext == 0 && counts.esp > 0, "{counts:?}");
                run("unprotect", &[]);
                // The pods join again while their old entries drain, or after that.
                wait_for_requests(if cycle % 2 == 0 { 500 } else { 2500 });
            }
            drop(stop);
            clients.map(|threads| {
                let results = threads.into_iter().map(|thread| thread.join().expect("no panic"));
                let describe = |(load, lost): (Load, Result<Vec<Instant>, _>)| {
                    let times = lost.expect("a network").into_iter();
                    times.map(move |at| format!("{:?}: {load:?}", at - started))
                };
                results.flat_map(describe).collect::<Vec<_>>()
            })
        });
        println!("requests: {sent:?}; lost by the twin: {lost_by_twin:#?}");
        assert!(lost.is_empty(), "{lost:#?}");

        let spare = attach(&protected.namespace, "spare");
        serve(&spare.0);
        for command in
            ["label pod spare app.kubernetes.io/part-of=server --overwrite", "delete pod server"]
        {
            protected.namespace.kubectl(&command.split(' ').collect::<Vec<_>>()).expect(command);
        }
        protected.wait_for_old_socket();
    }
}
