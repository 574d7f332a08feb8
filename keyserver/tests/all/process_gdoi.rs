//! Tests of the key server binary with a GDOI member.

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use crds::admin::request::RekeyRequest;
use crds::policy::{AntiReplay, Encapsulation, GdoiPolicy, GroupPolicy};
use gdoi::initiator::{Config, Event, Initiator, Registration};
use gdoi::push::receiver::{PushOutcome, Receiver};
use gikev2::Secret;
use gikev2::wire::Identification;
use key_servers::process::{Processes, policy, wait_for_keys};
use key_servers::waiting::{TEST_TIMEOUT, wait_until};
use nix::sys::signal::Signal;
use runtime::entropy;
use test_support::gdoi::pki;
use tokio::net::UdpSocket;

/// A simulated GDOI router on a real UDP socket.
struct Router {
    socket: UdpSocket,
    local: SocketAddr,
}

impl Router {
    async fn new() -> Self {
        let local = SocketAddr::from((Ipv4Addr::new(127, 0, 1, 200), 0));
        let socket = UdpSocket::bind(local).await.expect("bound");
        let local = socket.local_addr().expect("bound");
        Self { socket, local }
    }

    /// Receives the next datagram and its source address, or returns `None` at `deadline`.
    async fn receive(&self, deadline: std::time::Instant) -> Option<(Vec<u8>, SocketAddr)> {
        let mut buffer = vec![0; 65_535];
        let received = tokio::time::timeout_at(deadline.into(), self.socket.recv_from(&mut buffer));
        let (length, remote) = received.await.ok()?.expect("received");
        buffer.truncate(length);
        Some((buffer, remote))
    }

    async fn register(&self, config: Config, server: SocketAddr) -> Registration {
        let now = runtime::clock::now();
        let mut initiator = Initiator::new(config, self.local, server, now, &mut entropy::fill);
        loop {
            while let Some(transmit) = initiator.poll_transmit() {
                let sent = self.socket.send_to(&transmit.payload, transmit.remote);
                sent.await.expect("sent");
            }
            let now = runtime::clock::now();
            match initiator.poll_event() {
                Some(Event::Policy(_)) => {
                    assert!(initiator.accept_policy(now, 1, &mut entropy::fill))
                }
                Some(Event::Registered(registration)) => return *registration,
                Some(other) => panic!("{other:?}"),
                None => {
                    let (deadline, _) = initiator.poll_timeout().expect("it waits for an answer");
                    let received = self.receive(deadline).await;
                    let now = runtime::clock::now();
                    match received {
                        Some((bytes, remote)) => initiator.handle_datagram(
                            now,
                            self.local,
                            remote,
                            &bytes,
                            &mut entropy::fill,
                        ),
                        None => initiator.handle_timeout(now, &mut entropy::fill),
                    }
                }
            }
        }
    }

    /// Receives and acknowledges the next rekey, and returns the SPIs of its TEKs.
    async fn receive_rekey(&self, receiver: &mut Receiver) -> Vec<gikev2::wire::Spi> {
        let deadline = runtime::clock::now() + TEST_TIMEOUT;
        loop {
            let (bytes, remote) = self.receive(deadline).await.expect("a rekey in time");
            let now = runtime::clock::now();
            match receiver.handle_message(now, &bytes).expect("a rekey") {
                PushOutcome::Accepted(accepted) => {
                    let acknowledgement =
                        accepted.acknowledgement.expect("the rekey requests an acknowledgement");
                    let sent = self.socket.send_to(&acknowledgement, remote);
                    sent.await.expect("sent");
                    return accepted.keys.teks.iter().map(|key| key.spi).collect();
                }
                // The key server retransmitted a rekey before the acknowledgement arrived.
                PushOutcome::Duplicate { .. } => {}
            }
        }
    }
}

/// Returns a group policy that allows GDOI members.
fn gdoi_policy() -> GroupPolicy {
    let mut policy = policy("voice", 7);
    policy.registration.gdoi = Some(GdoiPolicy::default());
    policy.prestaged_keys = 0;
    let association = &mut policy.security_associations[0];
    association.encapsulation = Encapsulation::Raw;
    association.anti_replay = AntiReplay::Counter;
    policy
}

#[tokio::test]
async fn router_receives_keys_before_and_after_restart() {
    let mut servers = Processes::prepare(1);
    servers.start(0);
    servers.wait_until_ready(0).await;
    let client = servers.client(&[0]);
    client.put_group(&gdoi_policy()).await.expect("accepted");
    let status = wait_for_keys(&client, "voice").await;

    // Add the router's pre-shared key while the key server is running.
    let path = servers.home().join("psk.yaml");
    let file = std::fs::OpenOptions::new().append(true).open(path);
    let key = "0e".repeat(32);
    writeln!(
        file.expect("it is there"),
        "- {{ identity: {{ type: Address, value: 127.0.1.200 }}, key: {key} }}"
    )
    .expect("written");
    let router = Router::new().await;
    let config = || Config::new(Secret::from_slice(&[14; 32]), Identification::from_group_id(7));
    let registration = router.register(config(), servers.ike_address(0)).await;
    let spis = registration.keys.teks.iter();
    let spis: Vec<String> = spis.map(|key| key.spi.to_string()).collect();
    assert_eq!(spis, [status.traffic_keys[0].spi.as_str()]);
    let members = client.members("voice").await.expect("a list");
    assert_eq!(members.len(), 1);

    let now = runtime::clock::now();
    let receiver = Receiver::from_registration(now, &registration).expect("a KEK it can use");
    let mut receiver = receiver.expect("a KEK");
    for restart in [false, true] {
        if restart {
            assert!(servers.stop(0, Signal::SIGTERM).success());
            servers.start(0);
            servers.wait_until_ready(0).await;
            // A cold start deletes the KEK, which makes a router register again.
            assert_eq!(router.receive_rekey(&mut receiver).await, []);
            let again = router.register(config(), servers.ike_address(0)).await;
            assert_ne!(again.keys.teks[0].spi, registration.keys.teks[0].spi);
            let renewed = Receiver::from_registration(runtime::clock::now(), &again);
            receiver = renewed.expect("a KEK it can use").expect("a KEK");
        }
        // After a reset, an ordinary rekey would only activate the key that the router already has.
        let request = RekeyRequest { replace: restart, ..RekeyRequest::default() };
        client.rekey("voice", &request).await.expect("committed");
        let spis = router.receive_rekey(&mut receiver).await;
        assert_eq!(spis.len(), 1);
        let held = wait_for_keys(&client, "voice").await.traffic_keys;
        assert!(held.iter().any(|key| key.spi == spis[0].to_string()));
        // The log includes the lines from before the restart, and the key reset is a rekey too.
        let rekeys = if restart { 3 } else { 1 };
        let log = wait_until("every rekey is delivered", || {
            let log = servers.log(0);
            (log.matches("rekey_delivered").count() >= rekeys).then_some(log)
        })
        .await;
        assert_eq!(log.matches("silent=0").count(), rekeys, "{log}");
    }
}

#[tokio::test]
async fn router_registers_by_certificate_and_is_listed_as_gdoi_member() {
    const NAME: &str = "ks-0.keyserver.getvpn";
    const CENTURY: u64 = 100 * 365 * 86_400;
    let mut servers = Processes::prepare(1);
    let ca = pki::TestCa::new("ours");
    let key = pki::rsa_key();
    let configuration = std::fs::read_to_string(servers.config_path(0)).expect("it is there");
    let configuration = configuration.replace(
        "preSharedKeysFile: psk.yaml",
        "certificate: { chainFile: ike.crt, keyFile: ike.key, trustFile: ca.crt }",
    );
    for (path, text) in [
        (servers.config_path(0), configuration),
        (servers.home().join("ike.crt"), ca.issue(NAME, &key, CENTURY).pem()),
        (servers.home().join("ike.key"), key.serialize_pem()),
        (servers.home().join("ca.crt"), ca.0.pem()),
    ] {
        std::fs::write(path, text).expect("written");
    }
    servers.start(0);
    servers.wait_until_ready(0).await;
    let client = servers.client(&[0]);
    client.put_group(&gdoi_policy()).await.expect("accepted");
    wait_for_keys(&client, "voice").await;

    let own = ca.credentials("r-1.example", CENTURY);
    let mut config = Config::with_certificate(own, pki::NOW, Identification::from_group_id(7));
    config.key_server_identities = vec![Identification::from_fqdn(NAME)];
    Router::new().await.register(config, servers.ike_address(0)).await;
    let members = client.members("voice").await.expect("a list");
    assert_eq!((members[0].identity.as_str(), members[0].gdoi), ("FQDN:r-1.example", true));
    let log = servers.wait_for_log(0, "member registered").await;
    assert!(log.contains("GDOI"), "{log}");
    let metric = "getvpn_keyserver_gdoi_members{group=\"voice\"} 1\n";
    wait_until(metric, || servers.get(0, "/metrics").find(metric)).await;
}
