//! Tests groups with GDOI routers as members. The Python GDOI peer stands in for the routers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use crds::admin::request::{EvictRequest, RekeyRequest};
use crds::policy::{EspEncryption, GroupPolicy};
use e2e::gdoi_peer::GdoiPeer;
use e2e::rig::Rig;
use testbed::admin::LabAdminClient;
use testbed::capture::{LiveCapture, Packet, protocol};

use crate::support::router::RouterHost;

const TIMEOUT: Duration = Duration::from_secs(60);
const ROUTERS_GUIDE: &str = "docs/how-to/routers.md";

/// Returns the example resources from the routers guide.
pub(crate) fn guide_resources() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(ROUTERS_GUIDE);
    let text = fs::read_to_string(page).expect("the page");
    let (_, block) = text.split_once("```yaml\n").expect("a block");
    let block = block.split_once("```").expect("a closing code fence").0;
    // Use the shortest activation delay that still leaves time for an election.
    block.replace("  traffic:\n", "  traffic:\n    activationDelaySeconds: 2\n")
}

/// Returns the guide's resources with multicast rekeys enabled.
fn multicast_resources() -> String {
    let rekey = "  rekey: { transport: Multicast, multicast: { address: 239.192.1.1 } }\n";
    guide_resources().replace("  traffic:\n", &format!("{rekey}  traffic:\n"))
}

/// Restricts the group to GDOI routers, applies `change` to its policy, and waits until the G-IKEv2
/// members are removed.
fn admit_routers_only(rig: &Rig, change: impl FnOnce(&mut GroupPolicy)) {
    let mut policy = rig.lab.groups[0].policy.clone();
    policy.registration.proposals.clear();
    change(&mut policy);
    let admin = LabAdminClient::new(&rig.lab.name).expect("an administrator");
    Rig::wait_for("the policy", TIMEOUT, || {
        let put = admin.call_primary_key_server(&rig.lab, "wan", async |client| {
            client.put_group(&policy).await
        });
        Ok(Some(put?))
    })
    .expect("accepted");
    let gone = || Ok(rig.member_rows()?.is_empty().then_some(()));
    Rig::wait_for("the G-IKEv2 members to be removed", TIMEOUT, gone).expect("no member is left");
}

fn parse_spi(spi: &str) -> u32 {
    u32::from_str_radix(spi.trim_start_matches("0x"), 16).expect("an SPI")
}

/// Returns the SPI that `m-1` currently sends with.
pub(crate) fn current_spi(rig: &Rig) -> u32 {
    parse_spi(&rig.active_spi("m-1").expect("the member status").expect("a key"))
}

/// Starts capturing every frame that enters the lab's core network namespace.
pub(crate) fn start_capture(rig: &Rig) -> LiveCapture<Vec<Vec<u8>>> {
    let core = rig.lab.name.core_router_netns_name();
    let capture = LiveCapture::start(&core, Vec::new(), |frames, frame| {
        frames.push(frame.bytes.to_vec());
        Ok(())
    });
    capture.expect("a capture")
}

/// Returns the UDP frames between a router and the key servers, without retransmissions.
fn router_frames<'a>(frames: &'a [Vec<u8>], host: &RouterHost) -> Vec<&'a [u8]> {
    let address = IpAddr::from(host.address);
    let mut seen = BTreeSet::new();
    let frames = frames.iter().map(Vec::as_slice).filter(|frame| {
        let packet = Packet::parse(frame);
        let packet = packet.filter(|it| it.source == address || it.destination == address);
        let message = packet.and_then(|it| it.udp_payload());
        message.is_some_and(|message| seen.insert(message))
    });
    frames.collect()
}

/// Groups the ESP packets in `frames` by SPI.
pub(crate) fn esp_by_spi(frames: &[Vec<u8>]) -> BTreeMap<u32, Vec<&[u8]>> {
    let mut found = BTreeMap::<u32, Vec<&[u8]>>::new();
    let packets = frames.iter().filter_map(|frame| Packet::parse(frame));
    for packet in packets.filter(|it| it.protocol == protocol::ESP) {
        let spi = u32::from_be_bytes(*packet.payload.first_chunk().expect("an SPI"));
        found.entry(spi).or_default().push(packet.payload);
    }
    found
}

/// Returns whether the key that `router` logged for `spi` decrypts all `packets` (RFC 4106).
fn can_decrypt(router: &GdoiPeer, spi: u32, packets: &[&[u8]]) -> bool {
    let Some(material) = router.key(spi) else {
        return false;
    };
    let (key, salt) = material.split_at(32);
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("a key"));
    packets.iter().all(|packet| {
        let nonce = Nonce::try_assume_unique_for_key(&[salt, &packet[8..16]].concat());
        let mut sealed = packet[16..].to_vec();
        let opened =
            key.open_in_place(nonce.expect("a nonce"), Aad::from(&packet[..8]), &mut sealed);
        opened.is_ok()
    })
}

/// Waits until `m-1` sends with an SPI other than `old`, and returns the new SPI.
fn wait_for_new_spi(rig: &Rig, old: u32) -> u32 {
    let other = || Ok(Some(current_spi(rig)).filter(|spi| *spi != old));
    Rig::wait_for("a new key", TIMEOUT, other).expect("a new key")
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn router_gets_group_keys_and_follows_rekeys() {
    let rig = Rig::up_from_yaml(&guide_resources(), "router", Some(2)).expect("lab");
    let (primary, _) = rig.primary().expect("a primary");
    let router = RouterHost::attach(&rig, 1).start_router(&rig, &primary);
    router.wait_for_key(current_spi(&rig)).expect("the key");
    rig.rekey_and_wait(&RekeyRequest::default()).expect("a rekey");
    router.wait_for_log_line("acknowledged rekey 1").expect("a rekey");
    router.wait_for_key(current_spi(&rig)).expect("the new key");
    assert_eq!(rig.member_rows().expect("rows").len(), 3);
    assert!(!router.log().contains("BAD"));
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn router_and_gikev2_members_both_follow_multicast_rekeys() {
    let rig = Rig::up_from_yaml(&multicast_resources(), "routers-multi", Some(2)).expect("lab");
    let host = RouterHost::replace_member(&rig, "m-2");
    let router = host.start_router(&rig, &rig.primary().expect("a primary").0);
    let mut spi = current_spi(&rig);
    router.wait_for_key(spi).expect("the key");
    for key_encryption_key in [false, true] {
        let request = RekeyRequest { key_encryption_key, ..RekeyRequest::default() };
        rig.rekey(&request).expect("a rekey");
        spi = wait_for_new_spi(&rig, spi);
        router.wait_for_key(spi).expect("the key");
    }
    assert_eq!(rig.member_status("m-1").expect("status")["groups"][0]["registrations"], 1);
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn router_only_group_distributes_cbc_hmac_keys() {
    let rig = Rig::up_from_yaml(&guide_resources(), "routers-cbc", Some(1)).expect("lab");
    admit_routers_only(&rig, |policy| {
        policy.security_associations[0].encryption = EspEncryption::Aes256CbcSha1;
    });
    let host = RouterHost::attach(&rig, 1);
    let capture = start_capture(&rig);
    let router = host.start_router(&rig, &rig.primary().expect("a primary").0);
    router.wait_for_log_line("registered").expect("a registration");
    let request = RekeyRequest { replace: true, ..RekeyRequest::default() };
    rig.rekey(&request).expect("a rekey");
    router.wait_for_log_line("acknowledged rekey").expect("a rekey");
    let keys = rig.primary().expect("a primary").1.traffic_keys;
    assert!(!keys.is_empty());
    for key in keys {
        assert_eq!(router.key(parse_spi(&key.spi)).map(|it| it.len()), Some(32));
    }
    let (frames, _) = capture.finish().expect("a capture");
    let output =
        router.run_known_answer_check(&router_frames(&frames, &host)).expect("a derivation");
    let expected =
        ["transform 12", "Authentication Algorithm: 2", "TEK_INTEGRITY_KEY", "# all agree"];
    assert!(expected.iter().all(|phrase| output.contains(phrase)), "{output}");
    assert!(!output.contains("SID packet"), "{output}");
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn router_with_protocol_quirks_registers_and_verifies_rekeys() {
    const QUIRKS: &str =
        "several basic nat-d port identity-port sender-ids again twice unknown-group leave";
    // Drop the rejection of the unknown group. The probe does not read it and would mistake it for
    // the response to its next request.
    const DROP_REJECTIONS_RULE: &str = "add table ip t; add chain ip t c { type filter hook input priority 0; }; \
        add rule ip t c udp sport 848 @th,208,8 5 counter drop";
    let resources = multicast_resources().replace("groupID: 200", "groupID: 1234");
    let rig = Rig::up_from_yaml(&resources, "gdoi-odd", Some(1)).expect("lab");
    let host = RouterHost::replace_member(&rig, "m-1");
    // Disable rekey retransmissions, because the probe treats every multicast datagram as a rekey
    // under its own KEK.
    admit_routers_only(&rig, |policy| policy.rekey.retransmit_attempts = 0);
    for server in rig.lab.key_servers() {
        // The probe does not retransmit, so its pre-shared key must be loaded before it starts.
        let loaded = || Ok(server.log_tail(200).contains("new credentials").then_some(()));
        Rig::wait_for("the key to be loaded", TIMEOUT, loaded).expect("loaded");
    }
    let server = rig.lab.key_servers().next().expect("a key server");
    let endpoints = [host.address, server.addresses.ipv4].map(|it| it.to_string());
    rig.run("m-1", &["nft", DROP_REJECTIONS_RULE]).expect("a rule");
    let mut arguments = vec!["member", &endpoints[0], &endpoints[1]];
    arguments.extend(QUIRKS.split(' '));
    let mut router =
        GdoiPeer::start(&host.namespace, "probe.py", &arguments).expect("the probe starts");
    let twice = || Ok((router.log().matches("SEQ ").count() == 2).then_some(()));
    Rig::wait_for("two registrations", TIMEOUT, twice)
        .unwrap_or_else(|_| panic!("{}", router.log()));
    assert_eq!(rig.member_rows().expect("rows")[0].sender_ids.len(), 3);
    let rules = rig.run("m-1", &["nft", "list", "ruleset"]).expect("rules");
    assert!(rules.contains("counter packets 1 "), "{rules}");
    let request = RekeyRequest { replace: true, ..RekeyRequest::default() };
    // The probe does not signal when it starts listening, so rekey until it exits.
    let succeeded = Rig::wait_for("the probe to exit", TIMEOUT, || {
        rig.rekey(&request)?;
        router.exit_success()
    });
    let log = router.log();
    assert!(succeeded.expect("the probe exits") && !log.contains("BAD"), "{log}");
    assert_eq!(log.matches("signature of rekey").count(), 2, "{log}");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root and python3-cryptography"]
    fn routers_keep_keys_through_rekeys_and_failovers_until_evicted() {
        let mut rig = Rig::up_from_yaml(&guide_resources(), "routers", Some(2)).expect("lab");
        let servers: Vec<String> = rig.lab.key_servers().map(|it| it.name.clone()).collect();
        assert_eq!(servers.len(), 3);
        let hosts = [1, 2].map(|number| RouterHost::attach(&rig, number));
        let watch = rig.start_audit().expect("a capture");
        let capture = start_capture(&rig);
        let [mut staying, mut leaving] =
            [0, 1].map(|index| hosts[index].start_router(&rig, &servers[index]));
        let wait_for_key_on_both =
            |spi| [&staying, &leaving].map(|router| router.wait_for_key(spi).expect("the key"));
        wait_for_key_on_both(current_spi(&rig));
        let registrations = rig.registrations().expect("status");
        let traffic = [("m-1", "m-2"), ("m-2", "m-1")]
            .map(|(from, to)| rig.start_traffic(from, to, 100).expect("traffic"));
        let wait_for_traffic = || {
            let until = traffic[0].received() + 10;
            let more = || Ok((traffic[0].received() > until).then_some(()));
            Rig::wait_for("traffic", TIMEOUT, more).expect("traffic");
        };

        for round in 0..10 {
            wait_for_traffic();
            let killed = (round % 2 == 0).then(|| rig.primary().expect("a primary").0);
            if let Some(primary) = &killed {
                rig.kill(primary).expect("killed");
            }
            let request =
                RekeyRequest { replace: round % 5 == 4, key_encryption_key: round % 3 == 2 };
            rig.rekey_and_wait(&request).expect("a rekey");
            wait_for_key_on_both(current_spi(&rig));
            if let Some(primary) = &killed {
                rig.heal(primary).expect("the key server restarts");
            }
        }
        wait_for_traffic();
        let rows = rig.member_rows().expect("rows");
        assert_eq!(rows.iter().filter(|row| row.gdoi).count(), 2, "{rows:?}");
        assert!(rows.iter().all(|row| row.missed_rekeys == 0), "{rows:?}");
        let (before, missed) = capture.finish().expect("a capture");
        assert_eq!(missed, 0);

        let capture = self::start_capture(&rig);
        let old = current_spi(&rig);
        let request = EvictRequest { member: format!("Address:{}", hosts[1].address) };
        let admin = LabAdminClient::new(&rig.lab.name).expect("an administrator");
        Rig::wait_for("the eviction", TIMEOUT, || {
            let evicted = admin.call_primary_key_server(&rig.lab, "wan", async |client| {
                client.evict("wan", &request).await
            });
            Ok(Some(evicted?))
        })
        .expect("evicted");
        let new = wait_for_new_spi(&rig, old);
        // After the eviction, routers must register again. The Python peer only does so when it is
        // restarted.
        staying.stop();
        leaving.stop();
        let [restarted, rejected] =
            [0, 1].map(|index| hosts[index].start_router(&rig, &servers[2]));
        restarted.wait_for_key(new).expect("the key");
        let third = rig.lab.node(&servers[2]).expect("a key server");
        let logged = || Ok(third.log_tail(200).contains("cause=\"evicted\"").then_some(()));
        Rig::wait_for("the rejection", TIMEOUT, logged).expect("refused");
        wait_for_traffic();
        let reports = traffic.map(|traffic| traffic.stop().expect("traffic"));
        assert_eq!(rig.registrations().expect("status"), registrations);
        let (after, _) = capture.finish().expect("a capture");

        // Evict a G-IKEv2 member. The router gets the new key without registering again.
        rig.evict("m-2").expect("evicted");
        let last = wait_for_new_spi(&rig, new);
        restarted.wait_for_key(last).expect("the key");
        let held =
            rig.member_status("m-2").expect("status")["groups"][0]["trafficKeys"].to_string();
        assert!(!held.contains(&format!("{last:08x}")), "{held}");

        let audit = watch.finish().expect("a capture");
        println!("{reports:?}, {audit:?}");
        assert!(audit.has_passed_audit(), "{audit:?}");
        assert!(reports.iter().all(|it| it.lost() == 0), "{reports:?}");
        let packets = esp_by_spi(&before);
        assert!(packets.len() > 10, "{} keys", packets.len());
        for (spi, packets) in packets {
            assert!(
                can_decrypt(&staying, spi, &packets) && can_decrypt(&leaving, spi, &packets),
                "{spi:x}"
            );
        }
        assert!(can_decrypt(&restarted, new, &esp_by_spi(&after)[&new]));
        for spi in [new, last] {
            assert_eq!((leaving.key(spi), rejected.key(spi)), (None, None));
        }
        for (router, host) in [&staying, &leaving].into_iter().zip(&hosts) {
            let output =
                router.run_known_answer_check(&router_frames(&before, host)).expect("a derivation");
            assert!(output.contains("# all agree"), "{output}");
            assert!(output.matches("digest of PUSH").count() >= 10, "{output}");
            assert!(output.matches("HASH of PUSH-ACK").count() >= 10, "{output}");
        }
    }
}
