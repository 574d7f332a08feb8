//! ESP interoperability tests against independent implementations.
//!
//! scapy decrypts getvpn's packets, getvpn decrypts scapy's packets, and tshark verifies getvpn's
//! ICV.

use crate::support::{ip, pipe, tshark};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::data_plane::{AntiReplaySettings, DataPlane, Direction, Group, SecurityAssociation};
use gm_core::drop_reason::{DropCounters, DropReason};
use gm_core::esp::Encapsulation;
use gm_core::esp::{Algorithm, KeyMaterial, SenderId, Spi};
use gm_core::ip::Family;
use gm_core::ip::virtio;
use gm_core::sad::{
    CounterRegistry, Inbound, InstalledDataPlane, Outbound, OutboundOutcome, OuterHeader,
    PacketSink, Route, SendOutcome,
};
use gm_core::spd::{Action, AddressRange, Rule, Selector};
use gm_sidecar_member::datapath::CipherProvider;

const PYTHON: &str = "/usr/bin/python3";
const SPI: Spi = Spi(0xc0ff_ee01);
/// The 12-bit Sender-ID of the getvpn member.
const LOCAL_SENDER_ID: SenderId = SenderId(5);
const SCAPY_SENDER_ID: u64 = 6;

const ESP_VARIANTS: [(Algorithm, Family, Encapsulation); 12] = {
    use Algorithm::{Aes128Gcm, Aes256Gcm, ChaCha20Poly1305};
    use Encapsulation::{Raw, Udp};
    use Family::{V4, V6};
    [
        (Aes256Gcm, V4, Raw),
        (Aes256Gcm, V4, Udp),
        (Aes256Gcm, V6, Raw),
        (Aes256Gcm, V6, Udp),
        (Aes128Gcm, V4, Raw),
        (Aes128Gcm, V4, Udp),
        (Aes128Gcm, V6, Raw),
        (Aes128Gcm, V6, Udp),
        (ChaCha20Poly1305, V4, Raw),
        (ChaCha20Poly1305, V4, Udp),
        (ChaCha20Poly1305, V6, Raw),
        (ChaCha20Poly1305, V6, Udp),
    ]
};

fn keying_material(algorithm: Algorithm) -> Vec<u8> {
    (0x80..).take(algorithm.keying_material_length()).collect()
}

fn addresses(family: Family) -> (IpAddr, IpAddr) {
    match family {
        Family::V4 => (Ipv4Addr::new(10, 1, 0, 2).into(), Ipv4Addr::new(10, 1, 1, 2).into()),
        Family::V6 => (
            Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 2).into(),
            Ipv6Addr::new(0xfd00, 1, 1, 0, 0, 0, 0, 2).into(),
        ),
    }
}

fn inner_packet(family: Family, payload: &[u8]) -> Vec<u8> {
    let (source, destination) = addresses(family);
    ip::datagram((source, 5000), (destination, 5001), payload)
}

/// Builds a data plane with one SA that protects all traffic in both directions.
fn install_data_plane(
    algorithm: Algorithm,
    family: Family,
    encapsulation: Encapsulation,
) -> InstalledDataPlane {
    let now = Instant::now();
    let any = match family {
        Family::V4 => AddressRange::V4(Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST),
        Family::V6 => AddressRange::V6(Ipv6Addr::UNSPECIFIED, Ipv6Addr::from(u128::MAX)),
    };
    let selector = Selector {
        source: any,
        destination: any,
        protocol: None,
        source_ports: 0..=u16::MAX,
        destination_ports: 0..=u16::MAX,
    };
    let group = Group {
        group_id: 1234,
        direction: Direction::Both,
        transition_rules: None,
        rules: vec![Rule { selector, action: Action::Protect { association: 0 } }],
        pseudotime: None,
    };
    let association = SecurityAssociation {
        spi: SPI,
        group: 0,
        association: 0,
        family,
        key: KeyMaterial::new(algorithm, &keying_material(algorithm)).expect("the right length"),
        sender_id_bits: 12,
        sender_ids: vec![LOCAL_SENDER_ID],
        byte_limit: None,
        activate_at: now,
        stop_sending_at: now + Duration::from_secs(3600),
        delete_at: now + Duration::from_secs(3600),
        anti_replay: AntiReplaySettings::COUNTER_BASED,
        encapsulation,
    };
    let plane = DataPlane {
        pair_associations: Vec::new(),
        local_bypass: Vec::new(),
        groups: vec![group],
        associations: vec![Arc::new(association)],
    };
    InstalledDataPlane::new(
        &plane,
        1,
        1500,
        &mut CounterRegistry::new(|_| {}),
        &CipherProvider::select_fastest(),
    )
    .expect("a valid data plane")
}

/// A `Carrier` that records outbound ESP as complete IP packets.
#[derive(Default)]
struct PacketRecorder(Vec<Vec<u8>>);

impl PacketSink for PacketRecorder {
    fn send(&mut self, route: &Route, gso_batch: &[u8], segment: usize) -> SendOutcome {
        for esp in gso_batch.chunks(segment) {
            self.0.push(match route.encapsulation {
                Encapsulation::Raw => ip::packet(route.source, route.destination, ip::ESP, esp),
                Encapsulation::Udp => {
                    ip::datagram((route.source, 40_000), (route.destination, 4500), esp)
                }
            });
        }
        SendOutcome::Sent
    }

    fn reply(&mut self, packet: &[u8]) {
        panic!("unexpected ICMP error: {packet:02x?}");
    }
}

/// Encrypts the `inner` packets, and returns the IP packets that a member would send.
fn seal_packets(installed: &InstalledDataPlane, inner: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let now = Instant::now();
    let mut outbound = Outbound::new(Arc::new(DropCounters::default()), 1);
    let mut wire = PacketRecorder::default();
    for packet in inner {
        let mut read = vec![0; virtio::HEADER_LEN];
        read.extend_from_slice(packet);
        assert_eq!(
            outbound.process_packet(installed, now, &mut read, &mut wire),
            OutboundOutcome::Sealed(1)
        );
    }
    outbound.flush(now, &mut wire);
    wire.0
}

/// Runs a scapy job with `e2e/interop/esp.py`, and returns the hex-decoded `output_field` of its
/// result.
fn run_scapy(job: &serde_json::Value, output_field: &str) -> Vec<u8> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/esp.py");
    let output = pipe::run(Command::new(PYTHON).arg(script), job.to_string().as_bytes());
    let output: serde_json::Value =
        serde_json::from_slice(&output).expect("the script prints JSON");
    hex::decode(output[output_field].as_str().expect("hex")).expect("hex")
}

fn scapy_name(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::Aes128Gcm | Algorithm::Aes256Gcm | Algorithm::Aes256GcmPairs => "AES-GCM",
        Algorithm::ChaCha20Poly1305 => "CHACHA20-POLY1305",
    }
}

#[test]
#[ignore = "needs python3-scapy"]
fn scapy_decrypts_our_esp() {
    for variant @ (algorithm, family, encapsulation) in ESP_VARIANTS {
        let packet = inner_packet(family, b"sealed by getvpn");
        let wire = seal_packets(
            &install_data_plane(algorithm, family, encapsulation),
            std::slice::from_ref(&packet),
        );
        let [outer] = wire.as_slice() else { panic!("one packet") };
        let opened = run_scapy(
            &serde_json::json!({
                "do": "open",
                "spi": format!("{:08x}", SPI.0),
                "key": hex::encode(keying_material(algorithm)),
                "algorithm": scapy_name(algorithm),
                "packet": hex::encode(outer),
            }),
            "inner",
        );
        assert_eq!(hex::encode(opened), hex::encode(&packet), "{variant:?}");
    }
}

#[test]
#[ignore = "needs python3-scapy"]
fn decrypts_scapy_esp_and_rejects_forgery_and_replay() {
    for variant @ (algorithm, family, encapsulation) in ESP_VARIANTS {
        let packet = inner_packet(family, b"sealed by scapy");
        let outer_packet = run_scapy(
            &serde_json::json!({
                "do": "seal",
                "spi": format!("{:08x}", SPI.0),
                "key": hex::encode(keying_material(algorithm)),
                "algorithm": scapy_name(algorithm),
                "sequence": 7,
                "iv": format!("{:016x}", SCAPY_SENDER_ID << 52 | 7),
                "inner": hex::encode(&packet),
                "udp": encapsulation == Encapsulation::Udp,
            }),
            "packet",
        );
        let header = match family {
            Family::V4 => 20,
            Family::V6 => 40,
        } + match encapsulation {
            Encapsulation::Raw => 0,
            Encapsulation::Udp => 8,
        };
        let esp = &outer_packet[header..];
        let (source, destination) = addresses(family);
        let outer = OuterHeader { source, destination, traffic_class: 0, encapsulation };

        let installed = install_data_plane(algorithm, family, encapsulation);
        let mut inbound = Inbound::new(16);
        let now = Instant::now();
        let mut open = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            inbound
                .process_packet(&installed, now, &outer, &mut bytes)
                .map(|range| bytes[range].to_vec())
        };
        let mut forged = esp.to_vec();
        *forged.last_mut().expect("an ICV") ^= 1;
        assert_eq!(
            open(&forged).expect_err("forged").reason,
            DropReason::AuthenticationFailed,
            "{variant:?}"
        );
        assert_eq!(open(esp).map(hex::encode), Ok(hex::encode(&packet)), "{variant:?}");
        assert_eq!(open(esp).expect_err("repeated").reason, DropReason::Replayed, "{variant:?}");
    }
}

#[test]
#[ignore = "needs tshark"]
fn tshark_verifies_icv_and_decrypts_inner_packet() {
    for variant @ (algorithm, family, encapsulation) in ESP_VARIANTS {
        // tshark 4.0 has no ChaCha20-Poly1305 for ESP.
        if algorithm == Algorithm::ChaCha20Poly1305 {
            continue;
        }
        let payload = b"read by tshark";
        let mut wire = seal_packets(
            &install_data_plane(algorithm, family, encapsulation),
            &[inner_packet(family, payload)],
        );
        // Add a copy with a corrupted ICV to show that tshark really verifies it.
        let mut forged = wire[0].clone();
        *forged.last_mut().expect("an ICV") ^= 1;
        wire.push(forged);
        let protocol = match family {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        };
        let association = format!(
            "\"{protocol}\",\"*\",\"*\",\"{}\",\"AES-GCM with 16 octet ICV [RFC4106]\",\"0x{}\",\"NULL\",\"\"\n",
            SPI,
            hex::encode(keying_material(algorithm)),
        );
        let rows = tshark::dissect(
            &wire,
            &[("esp_sa", association)],
            &[
                "-o",
                "esp.enable_encryption_decode:TRUE",
                "-o",
                "esp.enable_authentication_check:TRUE",
            ],
            &[
                "esp.spi",
                "esp.sequence",
                "esp.iv",
                "esp.icv_good",
                "esp.icv_bad",
                "udp.dstport",
                "data.data",
            ],
        );
        let [good, bad] = rows.as_slice() else { panic!("two packets: {rows:?}") };
        let port = match encapsulation {
            Encapsulation::Raw => "5001",
            Encapsulation::Udp => "4500,5001",
        };
        let expected =
            ["0xc0ffee01", "1", "0050000000000001", "1", "0", port, &hex::encode(payload)]
                .map(str::to_owned);
        assert_eq!(good.as_slice(), expected, "{variant:?}");
        assert_eq!((bad[3].as_str(), bad[4].as_str()), ("0", "1"), "{variant:?}: {bad:?}");
    }
}

/// The tests of `gm-core` compare its keys and packets with the same page.
#[test]
#[ignore = "needs python3-scapy"]
fn scapy_computes_the_published_vectors_of_pair_keys() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/pair_keys.py");
    let vectors = processes::run(&mut std::process::Command::new(script)).expect("vectors");
    assert_eq!(vectors.lines().count(), 8);
    assert!(include_str!("../../../docs/reference/pair-keys.md").contains(&vectors));
}
