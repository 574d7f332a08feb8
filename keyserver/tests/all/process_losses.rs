//! Tests of key server process failures: detection, registration during the outage, and
//! catch-up afterwards.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use crds::admin::client::{Client, ClientError};
use crds::admin::request::{EvictRequest, RecoverRequest, SigningKeyRotationRequest};
use crds::admin::status::{MemberRow, PeerStatus};
use crds::policy::{GroupPolicy, SignatureAlgorithm};
use futures::future::join_all;
use gikev2::exchange::retransmit::RetransmissionPolicy;
use key_servers::ca::TestCa;
use key_servers::member::Member;
use key_servers::process::{Processes, policy, wait_for_keys, wait_for_status};
use key_servers::waiting::{TEST_TIMEOUT, poll_until, retry_until};
use nix::sys::signal::Signal;

/// Number of members that register concurrently.
const MEMBER_COUNT: u8 = 60;
/// Retransmission policy that members use on their first pass through the key server list.
const MEMBER_RETRANSMISSION: RetransmissionPolicy = RetransmissionPolicy {
    initial_timeout: Duration::from_millis(250),
    max_timeout: Duration::from_secs(4),
    max_retransmissions: 2,
};

/// Returns a policy that uses Ed25519, whose signing key is fast to generate.
fn ed25519_policy() -> GroupPolicy {
    let mut policy = policy("voice", 7);
    policy.rekey.signature = SignatureAlgorithm::Ed25519;
    policy
}

/// Waits until the reported status of the peer `name` satisfies `predicate`.
async fn wait_for_peer(
    client: &Client,
    name: &str,
    what: &str,
    predicate: impl Fn(&PeerStatus) -> bool,
) {
    wait_for_status(client, &format!("{name} {what}"), |status| {
        let mut peers = status.peers.iter();
        peers.any(|peer| peer.name == name && predicate(peer))
    })
    .await;
}

// GET VPN row 219
#[tokio::test]
async fn stopped_or_killed_key_server_is_marked_down() {
    let mut servers = Processes::prepare(3).start_all().await;
    let client = servers.client(&[0]);
    let is_up = |peer: &PeerStatus| peer.reachable == Some(true);
    let is_down = |peer: &PeerStatus| peer.reachable == Some(false);
    wait_for_peer(&client, "ks-2", "answers", is_up).await;
    // A process paused with SIGSTOP keeps its TCP connections open.
    servers.signal(2, Signal::SIGSTOP);
    wait_for_peer(&client, "ks-2", "is marked down", is_down).await;
    servers.signal(2, Signal::SIGCONT);
    wait_for_peer(&client, "ks-2", "is back", is_up).await;
    servers.stop(2, Signal::SIGKILL);
    wait_for_peer(&client, "ks-2", "is marked down", is_down).await;
    wait_for_peer(&client, "ks-1", "stays reachable", is_up).await;
}

// GET VPN row 68
#[tokio::test]
async fn frozen_primary_is_probed_before_election() {
    let servers = Processes::prepare(3).start_all().await;
    let client = servers.client(&[1, 2]);
    wait_for_peer(&client, "ks-0", "leads", |peer| peer.primary).await;
    servers.signal(0, Signal::SIGSTOP);
    wait_for_status(&client, "the highest remaining priority leads", |status| {
        status.primary.as_deref() == Some("ks-1")
    })
    .await;
    // Peers may report ks-1 as primary before ks-1 has confirmed its leadership.
    servers.wait_for_log(1, "to=primary of term").await;
    // The election winner may have transferred leadership since, so merge both logs. Lines start
    // with a timestamp, so sorting puts them in time order.
    let log = [servers.log(1), servers.log(2)].concat();
    let mut log: Vec<&str> = log.lines().collect();
    log.sort_unstable();
    let find_line = |needle: &str| {
        let mut lines = log.iter().enumerate();
        let found = lines.find(|(_, line)| line.contains(needle));
        found.unwrap_or_else(|| panic!("no log line contains: {needle}"))
    };
    let (probed, probe) = find_line("no heartbeat from the primary; probing it");
    let (elected, election) = find_line("the primary is not responding; starting an election");
    let (became_primary, _) = find_line("to=primary of term");
    println!("{probe}\n{election}");
    assert!(probed < elected && elected < became_primary);
    assert!(probe.contains("peer=\"ks-0\""), "{probe}");
    assert!(election.contains("no_answer=\"ks-0\""), "{election}");
    servers.signal(0, Signal::SIGCONT);
}

/// Tries each key server in turn, starting at index `first`, until the member is registered.
async fn register_with_failover(
    member: &mut Member,
    number: u8,
    servers: &[std::net::SocketAddr],
    first: usize,
) {
    let before = member.registrations;
    let name = format!("m-{number}.member.getvpn");
    for attempt in 0.. {
        let server = servers[(first + attempt) % servers.len()];
        member.register(&name, &[0x0c; 32], 7, server);
        let finished = |member: &Member| member.registrations > before || member.has_failed();
        member.run_until("an attempt is over", finished).await;
        if member.registrations > before {
            return;
        }
    }
}

/// Waits until all members are listed and satisfy `predicate`. The queried key server may briefly
/// lag behind the key server that registered the last member.
async fn wait_for_members(client: &Client, predicate: impl Fn(&MemberRow) -> bool) {
    retry_until("all members are listed", async || {
        let rows = client.members("voice").await.expect("members");
        let is_complete = rows.len() == usize::from(MEMBER_COUNT) && rows.iter().all(&predicate);
        is_complete.then_some(()).ok_or(rows)
    })
    .await;
}

// GET VPN row 77
#[tokio::test]
async fn all_members_reregister_after_losing_a_voter_and_the_learner() {
    let servers = Processes::prepare(4);
    let keys: String = (1..=MEMBER_COUNT)
        .map(|number| {
            let key = "0c".repeat(32);
            format!(
                "- {{ identity: {{ type: FQDN, value: m-{number}.member.getvpn }}, key: {key} }}\n"
            )
        })
        .collect();
    std::fs::write(servers.home().join("psk.yaml"), keys).expect("written");
    let mut servers = servers.start_all().await;
    let client = servers.client(&[0]);
    client.put_group(&ed25519_policy()).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    let voters = |peers: &[PeerStatus]| peers.iter().filter(|peer| peer.voter).count();
    wait_for_peer(&client, "ks-0", "is primary", |peer| peer.primary).await;
    let status = wait_for_status(&client, "three of four vote", |status| {
        voters(&status.peers) == 3 && status.peers.len() == 4
    })
    .await;
    let lost = |voter: bool| {
        let position = status.peers.iter().position(|peer| !peer.primary && peer.voter == voter);
        position.expect("there is one")
    };
    let lost = [lost(true), lost(false)];

    let addresses: Vec<_> = (0..4).map(|index| servers.ike_address(index)).collect();
    let mut members = Vec::new();
    for number in 1..=MEMBER_COUNT {
        let mut member = Member::bind(Ipv4Addr::new(127, 9, 0, number)).await;
        member.retransmission = MEMBER_RETRANSMISSION;
        members.push(member);
    }
    let register_all = |members: &mut Vec<Member>| {
        let joining: Vec<_> = (1..=MEMBER_COUNT)
            .zip(std::mem::take(members))
            .map(|(number, mut member)| {
                let addresses = addresses.clone();
                async move {
                    register_with_failover(
                        &mut member,
                        number,
                        &addresses,
                        usize::from(number) % 4,
                    )
                    .await;
                    member
                }
            })
            .collect();
        join_all(joining)
    };
    members = register_all(&mut members).await;
    wait_for_members(&client, |_| true).await;

    for index in lost {
        servers.stop(index, Signal::SIGKILL);
    }
    println!("{MEMBER_COUNT} members come back without key servers {lost:?}");
    let registered = tokio::time::timeout(TEST_TIMEOUT, register_all(&mut members)).await;
    let members = registered.expect("all members register again");
    assert!(members.iter().all(|member| member.registrations == 2));
    let gone = lost.map(|index| format!("ks-{index}"));
    wait_for_members(&client, |row| !gone.contains(&row.key_server)).await;
}

// GET VPN row 203
#[tokio::test]
async fn signing_key_rotation_rejects_untrusted_client_and_reaches_offline_peer() {
    let mut servers = Processes::prepare(3).start_all().await;
    let client = servers.client(&[0, 1]);
    client.put_group(&ed25519_policy()).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    let fingerprint = async |client: &Client| {
        let group = client.group("voice").await.ok()?;
        Some(group.signing_key?.fingerprint)
    };
    let original = fingerprint(&client).await.expect("a key");
    let request = SigningKeyRotationRequest::default();

    // Create a client that trusts the key servers' CA but has a certificate from another CA.
    let elsewhere = tempfile::tempdir().expect("temporary directory");
    let mut files = TestCa::new(elsewhere.path()).issue("stranger");
    files.trust = servers.home().join("tls/ca.pem");
    let tls = runtime::tls::build_client_config(&files).expect("client credentials");
    let addresses = vec![servers.admin_address(0).to_string()];
    let untrusted = Client::new(addresses, Arc::new(tls))
        .with_timeout(TEST_TIMEOUT)
        .with_connect_timeout(TEST_TIMEOUT);
    match untrusted.rotate_signing_key("voice", &request).await {
        Ok(_) => panic!("an untrusted client replaced the signing key"),
        // The TLS handshake fails, so the client gets no HTTP error response.
        Err(error) => assert!(!matches!(error, ClientError::Refused { .. }), "{error}"),
    }
    assert_eq!(fingerprint(&client).await, Some(original.clone()));

    wait_for_peer(&client, "ks-2", "answers", |peer| peer.reachable == Some(true)).await;
    servers.stop(2, Signal::SIGKILL);
    client.rotate_signing_key("voice", &request).await.expect("two key servers are a quorum");
    wait_for_peer(&client, "ks-2", "is reported as away and behind", |peer| {
        peer.reachable == Some(false) && peer.lag > Some(0)
    })
    .await;
    let new = poll_until("the signing key changes", async || {
        fingerprint(&client).await.filter(|key| *key != original)
    })
    .await;
    servers.start(2);
    let late = servers.client(&[2]);
    poll_until("ks-2 has the new signing key", async || {
        fingerprint(&late).await.filter(|key| *key == new)
    })
    .await;
}

#[tokio::test]
async fn recovery_requires_proof_or_force_and_keeps_evictions_and_signing_key() {
    let mut servers = Processes::prepare(3).start_all().await;
    let all = servers.client(&[0, 1, 2]);
    let survivor = servers.client(&[2]);
    all.put_group(&ed25519_policy()).await.expect("accepted");
    let before = wait_for_keys(&survivor, "voice").await;
    let refusal = async |force| {
        survivor.recover(&RecoverRequest { force }).await.expect_err("refused").to_string()
    };
    assert!(refusal(true).await.contains("need no recovery"));

    // With two key servers left, the eviction is committed only once the survivor has stored it.
    servers.stop(1, Signal::SIGKILL);
    servers.wait_for_primary(&[0, 2]).await;
    let member = "FQDN:stolen".to_owned();
    all.evict("voice", &EvictRequest { member }).await.expect("evicted");
    servers.stop(0, Signal::SIGKILL);
    servers.wait_for_log(2, "quorum_lost").await;
    assert!(refusal(false).await.contains("--force"));

    let missed = [("voice".to_owned(), vec!["FQDN:missed".to_owned()])];
    survivor
        .recover_with_evictions(&crds::admin::request::RecoverWithEvictions::new(
            true,
            missed.into(),
        ))
        .await
        .expect("accepted");
    servers.wait_for_log(2, "keys_reset").await;
    // One key server returns empty and the other with its old data. Both must follow the survivor.
    std::fs::remove_dir_all(servers.data_directory(0)).expect("removed");
    servers.start(0);
    servers.start(1);
    for name in ["ks-0", "ks-1"] {
        wait_for_peer(&survivor, name, "votes again", |peer| peer.voter).await;
    }
    let after = wait_for_keys(&survivor, "voice").await;
    assert_eq!(after.signing_key, before.signing_key);
    assert!(after.epoch > before.epoch);
    assert_eq!(survivor.evicted("voice").await.expect("listed").len(), 2);
}

#[tokio::test]
async fn check_verifies_the_store_without_modifying_it() {
    let mut servers = Processes::prepare(1).start_all().await;
    let (status, output) = servers.run_to_exit(0, &["check"]);
    assert!(status.success() && output.contains("store: not checked"), "{output}");
    servers.stop(0, Signal::SIGKILL);
    let path = servers.data_directory(0).join("keyserver.redb");
    let intact = std::fs::read(&path).expect("the store");
    let (status, output) = servers.run_to_exit(0, &["check"]);
    assert!(status.success() && output.contains("store: intact"), "{output}");
    assert!(std::fs::read(&path).expect("the store") == intact);
    for damaged in [&[][..], &intact[..4096], &vec![0; intact.len()]] {
        std::fs::write(&path, damaged).expect("written");
        let (status, output) = servers.run_to_exit(0, &["check"]);
        assert!(!status.success() && output.contains("empty dataDirectory"), "{output}");
    }
}

#[tokio::test]
async fn running_key_server_survives_oversized_files_and_requests() {
    let servers = Processes::prepare(1).start_all().await;
    let client = servers.client(&[0]);
    client.put_group(&ed25519_policy()).await.expect("accepted");
    let config = std::fs::File::create(servers.config_path(0)).expect("created");
    config.set_len(4 << 30).expect("a sparse file");
    servers.wait_for_log(0, "larger than 16 MiB").await;
    wait_for_keys(&client, "voice").await;
    for name in ["a".repeat(1 << 20), "a\nb".to_owned()] {
        let member = format!("FQDN:{name}");
        let error = client.evict("voice", &EvictRequest { member }).await.expect_err("refused");
        assert!(error.to_string().contains("at most 2100 bytes"), "{error}");
        let request = SigningKeyRotationRequest { label: Some(name) };
        let error = client.rotate_signing_key("voice", &request).await.expect_err("refused");
        assert!(error.to_string().contains("at most 512 bytes"), "{error}");
    }
}
