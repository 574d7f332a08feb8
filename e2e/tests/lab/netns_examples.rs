//! Runs the examples other than the quickstart with real processes.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, example_path};

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs root"]
fn certificates_example_encrypts_ipv4_and_ipv6() {
    let rig = Rig::up(&example_path("certificates.yaml"), "certs", None).expect("lab");
    let watch = rig.start_audit().expect("capture");
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
    assert!(rig.ping_ipv6("m-1", "m-2").expect("ping"));
    assert!(rig.ping_ipv6("m-3", "m-1").expect("ping"));
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");
    assert!(audit.esp_in_udp >= 16, "{audit:?}");
}

/// Parses a member's log. Returns the times of the first and last registration in seconds since
/// midnight, and the number of firewall updates between them.
fn parse_registration_window(log: &str) -> (f64, f64, usize) {
    let parse_seconds = |line: &str| -> Option<f64> {
        let (time, _) = line.trim().split_once('Z')?;
        let mut parts = time.split_once('T')?.1.split(':');
        parts.try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?))
    };
    let lines: Vec<&str> = log.lines().collect();
    let registered = |line: &&str| line.contains("code=\"registered\"");
    let first = lines.iter().position(registered).expect("registered");
    let last = lines.iter().rposition(registered).expect("registered");
    assert!(first < last, "{log}");
    let replaced = |line: &&&str| line.contains("firewall rules active");
    let firewall_updates = lines[first..last].iter().filter(replaced).count();
    let [first, last] = [first, last].map(|index| parse_seconds(lines[index]).expect("a time"));
    (first, last, firewall_updates)
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn multicast_is_encrypted_once_and_rekeyed_by_one_datagram() {
        let rig = Rig::up(&example_path("multicast.yaml"), "mcast", None).expect("lab");
        let watch = rig.start_audit().expect("capture");
        let group = IpAddr::V4(Ipv4Addr::new(239, 1, 1, 1));
        // The rate is high enough to produce GSO batches, which a multicast router must not drop. It is
        // low enough that a stalled machine does not overflow the kernel's queues, since each packet is
        // forwarded separately.
        let stream = rig.start_multicast("m-1", "m-2", group, 1_000).expect("traffic");
        let other = rig.start_multicast("m-1", "m-3", group, 1).expect("a second listener");
        Rig::wait_for("multicast to arrive", TIMEOUT, || {
            Ok((stream.received() > 100).then_some(()))
        })
        .expect("multicast");
        // Packets are lost until the member notices that its application has joined the multicast
        // group.
        let missed = stream.missing();
        let before = rig.active_spi("m-2").expect("status");
        rig.rekey(&RekeyRequest::default()).expect("rekey");
        for member in ["m-1", "m-2", "m-3"] {
            Rig::wait_for("the multicast rekey", TIMEOUT, || {
                let now = rig.active_spi(member)?;
                Ok((now.is_some() && now != before).then_some(()))
            })
            .expect("rekey");
        }
        let received = stream.received();
        Rig::wait_for("multicast under the new key", TIMEOUT, || {
            Ok((stream.received() > received + 1_000).then_some(()))
        })
        .expect("multicast");
        let report = stream.stop().expect("traffic");
        other.stop().expect("traffic");
        let audit = watch.finish().expect("capture");
        println!("{report:?} {audit:?}");
        assert!(report.lost() <= missed, "{missed} missed before joining, {report:?}");
        assert!(audit.has_passed_audit(), "{audit:?}");
    }

    #[test]
    #[ignore = "needs root"]
    fn two_groups_keep_their_members_apart() {
        let rig = Rig::up(&example_path("two-groups.yaml"), "groups", None).expect("lab");
        let node = rig.lab.node("m-1").expect("a member");
        let log = std::fs::read_to_string(&node.log).expect("a log");
        let (first, last, firewall_updates) = parse_registration_window(&log);
        // While fail-close is active, the firewall is updated at most once a second, not once per
        // group.
        assert!(firewall_updates <= (last - first) as usize, "{log}");
        let watch = rig.start_audit().expect("capture");
        // ICMP is covered by the group `data`, which does not include `m-3`.
        assert_eq!(rig.ping_all().expect("ping"), (6, 12));
        // The test traffic's port is covered by the group `voice`, which does not include `m-4`.
        let call = rig.start_traffic("m-1", "m-3", 500).expect("traffic");
        Rig::wait_for("a call between members of both groups", TIMEOUT, || {
            Ok((call.received() > 200).then_some(()))
        })
        .expect("voice");
        assert_eq!(call.stop().expect("traffic").lost(), 0);
        let blocked = rig.start_traffic("m-1", "m-4", 500).expect("traffic");
        Rig::wait_for("packets to be sent", TIMEOUT, || Ok((blocked.sent() > 500).then_some(())))
            .expect("traffic");
        assert_eq!(blocked.stop().expect("traffic").received, 0);
        let audit = watch.finish().expect("capture");
        assert!(audit.has_passed_audit(), "{audit:?}");
    }
}
