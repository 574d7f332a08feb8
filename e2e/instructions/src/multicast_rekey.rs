//! Scaling benchmarks for the primary key server.
//!
//! The cost of a multicast rekey, from the request to the end of delivery, must not depend on the
//! number of members. The cost of a registration must not depend on the number of other groups.

use std::hint::black_box;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crds::policy::{
    Action, AntiReplay, Authorization, Direction, Encapsulation, EspEncryption, GroupPolicy,
    RegistrationPolicy, RekeyPolicy, RekeyTransport, Rule, SecurityAssociationPolicy,
    SignatureAlgorithm, ValidatedPolicy,
};
use gikev2::Entropy;
use gikev2::wire::Identification;
use keyserver_core::audit::AuditEvent;
use keyserver_core::election::Verdict;
use keyserver_core::identity::MemberIdentity;
use keyserver_core::secret::SecretBytes;
use keyserver_core::server::{AdminRequest, Config, KeyServer, Role};
use keyserver_core::state::State;
use keyserver_core::state::command::{self, Command, CommandKey, RegisterParams};
use keyserver_core::state::key_tree::REGISTRATION_ENTROPY_LEN;

use crate::Case;
use crate::messages::{DeterministicEntropy, responder_config};

const GROUP: &str = "branch";
const GROUP_ID: u32 = 1234;
/// PKCS#8 DER of the Ed25519 key of RFC 8032 §7.1 test 1.
const SIGNING_KEY: [u8; 48] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
    0x9d, 0x61, 0xb1, 0x9d, 0xef, 0xfd, 0x5a, 0x60, 0xba, 0x84, 0x4a, 0xf4, 0x92, 0xec, 0x2c, 0xc4,
    0x44, 0x49, 0xc5, 0x69, 0x7b, 0x32, 0x69, 0x19, 0x70, 0x3b, 0xac, 0x03, 0x1c, 0xae, 0x7f, 0x60,
];
/// The simulated time between rekeys, long enough for each rekey to complete before the next.
const REKEY_INTERVAL: Duration = Duration::from_secs(120);

/// A primary key server with a simulated Raft log and no peers.
struct Primary {
    server: KeyServer,
    now: Instant,
    entropy: DeterministicEntropy,
    log_index: u64,
    datagrams_sent: usize,
}

impl Primary {
    fn new() -> Self {
        let now = Instant::now();
        let mut entropy = DeterministicEntropy(1);
        let config = Config {
            name: "ks-0".to_owned(),
            addresses: vec![address().ip()],
            port: 848,
            fragment_size: 1_200,
            enforce_certificate_expiry: true,
            responder: responder_config(),
        };
        let mut server = KeyServer::new(config, State::new(), now, 0, &mut entropy);
        server.handle_role_update(now, Role::Primary, Verdict::KeepKeys, &mut entropy);
        let mut primary = Self { server, now, entropy, log_index: 0, datagrams_sent: 0 };
        primary.put_group(policy());
        primary
    }

    fn with_members(count: u32) -> Self {
        let mut primary = Self::new();
        for number in 0..count {
            primary.register(number);
        }
        // Advance time until the registrations cached for retransmitted requests have expired.
        primary.advance_time(Duration::from_secs(3_600));
        let group = primary.server.state().group(GROUP_ID).expect("the group");
        assert_eq!(group.members_with_valid_registration().count(), count as usize);
        primary
    }

    /// Creates `count` additional groups and advances time until they have keys.
    fn add_groups(&mut self, count: u32) {
        for number in 1..=count {
            self.put_group(GroupPolicy {
                name: format!("{GROUP}-{number}"),
                group_id: GROUP_ID + number,
                ..policy()
            });
        }
        self.advance_time(REKEY_INTERVAL);
    }

    fn put_group(&mut self, policy: GroupPolicy) {
        let policy = ValidatedPolicy::try_from(policy).expect("a valid policy");
        self.send_admin_request(AdminRequest::PutGroup(Box::new(policy)));
    }

    fn send_admin_request(&mut self, request: AdminRequest) {
        self.server
            .handle_admin_request(self.now, request, &mut self.entropy)
            .expect("admin request is accepted");
        self.run_until_idle();
    }

    /// Registers a member, processes the resulting work and polls the next timeout.
    fn register_and_process(&mut self, number: u32) {
        self.register(number);
        self.run_until_idle();
        black_box(self.server.poll_timeout(self.now));
    }

    fn register(&mut self, number: u32) {
        let name = Identification::from_fqdn(&format!("m-{number}.member.getvpn"));
        let mut key = [0; 16];
        self.entropy.fill(&mut key);
        let register = RegisterParams {
            group_id: GROUP_ID,
            identity: MemberIdentity::new(&name, None),
            other_names: Vec::new(),
            sender_ids: 1,
            local: address(),
            remote: address(),
            acknowledges: true,
            acknowledgement_key: SecretBytes::random(32, &mut self.entropy),
            fragmentation: true,
            used_traffic_keys: Vec::new(),
            tree_entropy: SecretBytes::random(REGISTRATION_ENTROPY_LEN, &mut self.entropy),
            key_server: "ks-0".to_owned(),
        };
        self.commit(&Command {
            key: CommandKey(key),
            time: self.server.cluster_time(self.now),
            unix_ms: 0,
            proposer: "ks-0".to_owned(),
            action: command::Action::Register(Box::new(register)),
        });
    }

    /// Encodes, decodes and applies `command` as the Raft log would, without storage or
    /// replication.
    fn commit(&mut self, command: &Command) {
        let bytes = command.encode().expect("a command");
        let command = Command::decode(&bytes).expect("a command");
        self.log_index += 1;
        self.server.apply_committed_command(self.now, self.log_index, &command, &mut self.entropy);
    }

    fn run_until_idle(&mut self) {
        loop {
            let mut idle = true;
            while let Some(proposal) = self.server.poll_proposal() {
                self.commit(&proposal.command);
                idle = false;
            }
            if let Some(index) = self.server.pending_replication_index() {
                self.server.update_replicated_index(self.now, index, &mut self.entropy);
                idle = false;
            }
            while let Some(datagram) = self.server.poll_transmit() {
                black_box(&datagram.payload);
                self.datagrams_sent += 1;
            }
            while let Some(event) = self.server.poll_audit_event() {
                if let AuditEvent::SigningKeyNeeded { group_id, .. } = event {
                    let key = SecretBytes::new(SIGNING_KEY.to_vec());
                    let label = "rekey".to_owned();
                    self.server
                        .handle_generated_signing_key(
                            self.now,
                            group_id,
                            label,
                            key,
                            &mut self.entropy,
                        )
                        .expect("a usable key");
                    idle = false;
                }
            }
            while self.server.poll_admin_response().is_some() {}
            if idle {
                return;
            }
        }
    }

    /// Advances simulated time in steps, so that pending rekey deliveries complete.
    fn advance_time(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += Duration::from_secs(10);
            self.server.handle_timeout(self.now, &mut self.entropy);
            self.run_until_idle();
        }
    }

    fn rekey(&mut self) {
        let before = self.datagrams_sent;
        self.send_admin_request(AdminRequest::Rekey {
            group: GROUP.to_owned(),
            replace: false,
            key_encryption_key: false,
        });
        self.advance_time(REKEY_INTERVAL);
        assert!(self.datagrams_sent > before, "no rekey was sent");
    }
}

fn address() -> SocketAddr {
    SocketAddr::from(([10, 200, 0, 1], 848))
}

fn policy() -> GroupPolicy {
    let network = || "10.0.0.0/8".parse().expect("a network");
    GroupPolicy {
        name: GROUP.to_owned(),
        group_id: GROUP_ID,
        direction: Direction::Both,
        sender_id_bits: 24,
        prestaged_keys: 1,
        activation_delay_ms: 2_000,
        deactivation_delay_ms: 5_000,
        authorization: Authorization::default(),
        registration: RegistrationPolicy::default(),
        rekey: RekeyPolicy {
            signature: SignatureAlgorithm::Ed25519,
            kek_lifetime_seconds: 2_000_000,
            transport: RekeyTransport::Multicast {
                address: "239.192.1.1".parse().expect("an address"),
                port: 848,
                hop_limit: 8,
                interface: None,
            },
            ..RekeyPolicy::default()
        },
        security_associations: vec![SecurityAssociationPolicy {
            name: "all".to_owned(),
            order: 100,
            encryption: EspEncryption::Aes256Gcm,
            lifetime_ms: 86_400_000,
            lifetime_kilobytes: 0,
            anti_replay: AntiReplay::TimeBased { window_ms: 5_000 },
            encapsulation: Encapsulation::Udp,
            rules: vec![Rule {
                name: "all".to_owned(),
                action: Action::Permit,
                protocol: None,
                source: network(),
                destination: network(),
                source_ports: Vec::new(),
                destination_ports: Vec::new(),
            }],
        }],
    }
}

fn bench_rekey(members: u32) -> Box<dyn FnMut()> {
    let mut primary = Primary::with_members(members);
    Box::new(move || primary.rekey())
}

/// Benchmarks registration with one group on a key server that has `other_groups` more groups.
fn bench_registration(other_groups: u32) -> Box<dyn FnMut()> {
    let mut primary = Primary::new();
    primary.add_groups(other_groups);
    let mut numbers = 0..;
    Box::new(move || primary.register_and_process(numbers.next().unwrap_or_default()))
}

/// Returns the key server scaling cases.
pub fn cases() -> Vec<Case> {
    let case = Case::single_unit;
    let rekey = "rekey, key server";
    let registration = "registration, key server";
    vec![
        case("multicast-rekey-to-1-member", rekey, || bench_rekey(1)),
        case("multicast-rekey-to-5000-members", rekey, || bench_rekey(5_000)),
        case("registration-beside-1-group", registration, || bench_registration(1)),
        case("registration-beside-100-groups", registration, || bench_registration(100)),
    ]
}
