//! Tests groups with GDOI routers as members. The Python GDOI peer stands in for the routers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use crds::admin::request::{EvictRequest, RekeyRequest};
use crds::policy::{EspEncryption, GroupPolicy};
use e2e::gdoi_peer::Peer;
use e2e::rig::Rig;
use testbed::admin::Admin;
use testbed::capture::{LiveCapture, Packet, protocol};

use crate::support::router::Place;

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: &str = "docs/how-to/routers.md";

/// Returns the example resources from the routers guide.
fn resources() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(PAGE);
    let text = fs::read_to_string(page).expect("the page");
    let (_, block) = text.split_once("```yaml\n").expect("a block");
    let block = block.split_once("```").expect("a closing code fence").0;
    // Use the shortest activation delay that still leaves time for an election.
    block.replace(
        "  traffic:\n",
        "  traffic:\n    activationDelaySeconds: 2\n",
    )
}

/// Returns the guide's resources with multicast rekeys enabled.
fn by_multicast() -> String {
    let rekey = "  rekey: { transport: Multicast, multicast: { address: 239.192.1.1 } }\n";
    resources().replace("  traffic:\n", &format!("{rekey}  traffic:\n"))
}

/// Restricts the group to GDOI routers, applies `change` to its policy, and waits until the G-IKEv2
/// members are removed.
fn admit_routers_only(rig: &Rig, change: impl FnOnce(&mut GroupPolicy)) {
    let mut policy = rig.lab.groups[0].policy.clone();
    policy.registration.proposals.clear();
    change(&mut policy);
    let admin = Admin::new(rig.lab.lab_name()).expect("an administrator");
    Rig::wait_for("the policy", LIMIT, || {
        let put = admin.group_call(&rig.lab, "wan", async |client| {
            client.put_group(&policy).await
        });
        Ok(Some(put?))
    })
    .expect("accepted");
    let gone = || Ok(rig.member_rows()?.is_empty().then_some(()));
    Rig::wait_for("the G-IKEv2 members to be removed", LIMIT, gone).expect("no member is left");
}

fn number(spi: &str) -> u32 {
    u32::from_str_radix(spi.trim_start_matches("0x"), 16).expect("an SPI")
}

/// Returns the SPI that `m-1` currently sends with.
fn current(rig: &Rig) -> u32 {
    number(
        &rig.active_spi("m-1")
            .expect("the member status")
            .expect("a key"),
    )
}

/// Starts capturing every frame that enters the lab's core network namespace.
fn capture(rig: &Rig) -> LiveCapture<Vec<Vec<u8>>> {
    let core = rig.lab.lab_name().core_namespace();
    let capture = LiveCapture::start(&core, Vec::new(), |frames, frame| {
        frames.push(frame.bytes.to_vec());
        Ok(())
    });
    capture.expect("a capture")
}

/// Returns the UDP frames between a router and the key servers, without retransmissions.
fn dialogue<'a>(frames: &'a [Vec<u8>], place: &Place) -> Vec<&'a [u8]> {
    let (address, mut seen) = (IpAddr::from(place.address), BTreeSet::new());
    let frames = frames.iter().map(Vec::as_slice).filter(|frame| {
        let packet = Packet::parse(frame);
        let packet = packet.filter(|it| it.source == address || it.destination == address);
        let message = packet.and_then(|it| it.udp_payload());
        message.is_some_and(|message| seen.insert(message))
    });
    frames.collect()
}

/// Groups the ESP packets in `frames` by SPI.
fn esp(frames: &[Vec<u8>]) -> BTreeMap<u32, Vec<&[u8]>> {
    let mut found = BTreeMap::<u32, Vec<&[u8]>>::new();
    let packets = frames.iter().filter_map(|frame| Packet::parse(frame));
    for packet in packets.filter(|it| it.protocol == protocol::ESP) {
        let spi = u32::from_be_bytes(*packet.payload.first_chunk().expect("an SPI"));
        found.entry(spi).or_default().push(packet.payload);
    }
    found
}

/// Returns whether the key that `router` logged for `spi` decrypts all `packets` (RFC 4106).
fn opens(router: &Peer, spi: u32, packets: &[&[u8]]) -> bool {
    let Some(material) = router.key(spi) else {
        return false;
    };
    let (key, salt) = material.split_at(32);
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("a key"));
    packets.iter().all(|packet| {
        let nonce = Nonce::try_assume_unique_for_key(&[salt, &packet[8..16]].concat());
        let mut sealed = packet[16..].to_vec();
        let opened = key.open_in_place(
            nonce.expect("a nonce"),
            Aad::from(&packet[..8]),
            &mut sealed,
        );
        opened.is_ok()
    })
}

/// Waits until `m-1` sends with an SPI other than `old`, and returns the new SPI.
fn replaced(rig: &Rig, old: u32) -> u32 {
    let other = || Ok(Some(current(rig)).filter(|spi| *spi != old));
    Rig::wait_for("a new key", LIMIT, other).expect("a new key")
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn a_router_gets_the_keys_of_all_others_and_follows_rekeys() {
    let rig = Rig::up_text(&resources(), "router", Some(2)).expect("lab");
    let (primary, _) = rig.primary().expect("a primary");
    let router = Place::attach(&rig, 1).start_router(&rig, &primary);
    router.wait_for_key(current(&rig)).expect("the key");
    rig.rekey_and_wait(&RekeyRequest::default())
        .expect("a rekey");
    router.wait_for("acknowledged rekey 1").expect("a rekey");
    router.wait_for_key(current(&rig)).expect("the new key");
    assert_eq!(rig.member_rows().expect("rows").len(), 3);
    assert!(!router.log().contains("BAD"));
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn routers_hold_the_keys_of_all_traffic_through_rekeys_and_fail_overs_until_they_are_evicted() {
    let mut rig = Rig::up_text(&resources(), "routers", Some(2)).expect("lab");
    let servers: Vec<String> = rig.lab.key_servers().map(|it| it.name.clone()).collect();
    assert_eq!(servers.len(), 3);
    let places = [1, 2].map(|number| Place::attach(&rig, number));
    let (watch, capture) = (rig.watch().expect("a capture"), capture(&rig));
    let [mut staying, mut leaving] = [0, 1].map(|at| places[at].start_router(&rig, &servers[at]));
    let both_have =
        |spi| [&staying, &leaving].map(|router| router.wait_for_key(spi).expect("the key"));
    both_have(current(&rig));
    let registrations = rig.registrations().expect("status");
    let traffic = [("m-1", "m-2"), ("m-2", "m-1")]
        .map(|(from, to)| rig.traffic(from, to, 100).expect("traffic"));
    let flows = || {
        let until = traffic[0].received() + 10;
        let more = || Ok((traffic[0].received() > until).then_some(()));
        Rig::wait_for("traffic", LIMIT, more).expect("traffic");
    };

    for round in 0..10 {
        flows();
        let killed = (round % 2 == 0).then(|| rig.primary().expect("a primary").0);
        if let Some(primary) = &killed {
            rig.kill(primary).expect("killed");
        }
        let request = RekeyRequest {
            replace: round % 5 == 4,
            key_encryption_key: round % 3 == 2,
        };
        rig.rekey_and_wait(&request).expect("a rekey");
        both_have(current(&rig));
        if let Some(primary) = &killed {
            rig.heal(primary).expect("the key server restarts");
        }
    }
    flows();
    let rows = rig.member_rows().expect("rows");
    assert_eq!(rows.iter().filter(|row| row.gdoi).count(), 2, "{rows:?}");
    assert!(rows.iter().all(|row| row.missed_rekeys == 0), "{rows:?}");
    let (before, missed) = capture.finish().expect("a capture");
    assert_eq!(missed, 0);

    let (capture, old) = (self::capture(&rig), current(&rig));
    let request = EvictRequest {
        member: format!("Address:{}", places[1].address),
    };
    let admin = Admin::new(rig.lab.lab_name()).expect("an administrator");
    Rig::wait_for("the eviction", LIMIT, || {
        let evicted = admin.group_call(&rig.lab, "wan", async |client| {
            client.evict("wan", &request).await
        });
        Ok(Some(evicted?))
    })
    .expect("evicted");
    let new = replaced(&rig, old);
    // After the eviction, routers must register again. The Python peer only does so when it is
    // restarted.
    staying.stop();
    leaving.stop();
    let [again, refused] = [0, 1].map(|at| places[at].start_router(&rig, &servers[2]));
    again.wait_for_key(new).expect("the key");
    let third = rig.lab.node(&servers[2]).expect("a key server");
    let logged = || {
        Ok(third
            .log_tail(200)
            .contains("cause=\"evicted\"")
            .then_some(()))
    };
    Rig::wait_for("the rejection", LIMIT, logged).expect("refused");
    flows();
    let reports = traffic.map(|traffic| traffic.stop().expect("traffic"));
    assert_eq!(rig.registrations().expect("status"), registrations);
    let (after, _) = capture.finish().expect("a capture");

    // Evict a G-IKEv2 member. The router gets the new key without registering again.
    rig.evict("m-2").expect("evicted");
    let last = replaced(&rig, new);
    again.wait_for_key(last).expect("the key");
    let held = rig.member("m-2").expect("status")["groups"][0]["trafficKeys"].to_string();
    assert!(!held.contains(&format!("{last:08x}")), "{held}");

    let audit = watch.finish().expect("a capture");
    println!("{reports:?}, {audit:?}");
    assert!(audit.is_clean(), "{audit:?}");
    assert!(reports.iter().all(|it| it.lost() == 0), "{reports:?}");
    let packets = esp(&before);
    assert!(packets.len() > 10, "{} keys", packets.len());
    for (spi, packets) in packets {
        assert!(
            opens(&staying, spi, &packets) && opens(&leaving, spi, &packets),
            "{spi:x}"
        );
    }
    assert!(opens(&again, new, &esp(&after)[&new]));
    for spi in [new, last] {
        assert_eq!((leaving.key(spi), refused.key(spi)), (None, None));
    }
    for (router, place) in [&staying, &leaving].into_iter().zip(&places) {
        let said = router
            .derive_again(&dialogue(&before, place))
            .expect("a derivation");
        assert!(said.contains("# all agree"), "{said}");
        assert!(said.matches("digest of PUSH").count() >= 10, "{said}");
        assert!(said.matches("HASH of PUSH-ACK").count() >= 10, "{said}");
    }
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn a_router_follows_rekeys_by_multicast_beside_our_members() {
    let rig = Rig::up_text(&by_multicast(), "routers-multi", Some(2)).expect("lab");
    let place = Place::instead_of(&rig, "m-2");
    let router = place.start_router(&rig, &rig.primary().expect("a primary").0);
    let mut spi = current(&rig);
    router.wait_for_key(spi).expect("the key");
    for key_encryption_key in [false, true] {
        let request = RekeyRequest {
            key_encryption_key,
            ..RekeyRequest::default()
        };
        rig.rekey(&request).expect("a rekey");
        spi = replaced(&rig, spi);
        router.wait_for_key(spi).expect("the key");
    }
    assert_eq!(
        rig.member("m-1").expect("status")["groups"][0]["registrations"],
        1
    );
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn a_group_of_routers_only_gives_keys_for_cbc_with_hmac() {
    let rig = Rig::up_text(&resources(), "routers-cbc", Some(1)).expect("lab");
    admit_routers_only(&rig, |policy| {
        policy.security_associations[0].encryption = EspEncryption::Aes256CbcSha1;
    });
    let place = Place::attach(&rig, 1);
    let capture = capture(&rig);
    let router = place.start_router(&rig, &rig.primary().expect("a primary").0);
    router.wait_for("registered").expect("a registration");
    let request = RekeyRequest {
        replace: true,
        ..RekeyRequest::default()
    };
    rig.rekey(&request).expect("a rekey");
    router.wait_for("acknowledged rekey").expect("a rekey");
    let keys = rig.primary().expect("a primary").1.traffic_keys;
    assert!(!keys.is_empty());
    for key in keys {
        assert_eq!(router.key(number(&key.spi)).map(|it| it.len()), Some(32));
    }
    let (frames, _) = capture.finish().expect("a capture");
    let said = router
        .derive_again(&dialogue(&frames, &place))
        .expect("a derivation");
    let expected = [
        "transform 12",
        "Authentication Algorithm: 2",
        "TEK_INTEGRITY_KEY",
        "# all agree",
    ];
    assert!(expected.iter().all(|words| said.contains(words)), "{said}");
    assert!(!said.contains("SID packet"), "{said}");
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn a_router_with_oddities_registers_and_verifies_rekeys() {
    const ODDITIES: &str =
        "several basic nat-d port identity-port sender-ids again twice unknown-group leave";
    // Drop the rejection of the unknown group. The probe does not read it and would mistake it for
    // the response to its next request.
    const REFUSALS: &str = "add table ip t; add chain ip t c { type filter hook input priority 0; }; \
        add rule ip t c udp sport 848 @th,208,8 5 counter drop";
    let resources = by_multicast().replace("groupID: 200", "groupID: 1234");
    let rig = Rig::up_text(&resources, "gdoi-odd", Some(1)).expect("lab");
    let place = Place::instead_of(&rig, "m-1");
    // Disable rekey retransmissions, because the probe treats every multicast datagram as a rekey
    // under its own KEK.
    admit_routers_only(&rig, |policy| policy.rekey.retransmit_attempts = 0);
    for server in rig.lab.key_servers() {
        // The probe does not retransmit, so its pre-shared key must be loaded before it starts.
        let loaded = || {
            Ok(server
                .log_tail(200)
                .contains("new credentials")
                .then_some(()))
        };
        Rig::wait_for("the key to be loaded", LIMIT, loaded).expect("loaded");
    }
    let server = rig.lab.key_servers().next().expect("a key server");
    let ends = [place.address, server.addresses.ipv4].map(|it| it.to_string());
    rig.run("m-1", &["nft", REFUSALS]).expect("a rule");
    let mut arguments = vec!["member", &ends[0], &ends[1]];
    arguments.extend(ODDITIES.split(' '));
    let mut router =
        Peer::start(&place.namespace, "probe.py", &arguments).expect("the probe starts");
    let twice = || Ok((router.log().matches("SEQ ").count() == 2).then_some(()));
    Rig::wait_for("two registrations", LIMIT, twice).unwrap_or_else(|_| panic!("{}", router.log()));
    assert_eq!(rig.member_rows().expect("rows")[0].sender_ids.len(), 3);
    let rules = rig.run("m-1", &["nft", "list", "ruleset"]).expect("rules");
    assert!(rules.contains("counter packets 1 "), "{rules}");
    let request = RekeyRequest {
        replace: true,
        ..RekeyRequest::default()
    };
    // The probe does not signal when it starts listening, so rekey until it exits.
    let content = Rig::wait_for("the probe to exit", LIMIT, || {
        rig.rekey(&request)?;
        router.exited()
    });
    let log = router.log();
    assert!(
        content.expect("the probe exits") && !log.contains("BAD"),
        "{log}"
    );
    assert_eq!(log.matches("signature of rekey").count(), 2, "{log}");
}
