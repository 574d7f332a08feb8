//! Tests an outage of all key servers that lasts longer than the key lifetime.

use std::time::Duration;

use e2e::rig::Rig;

const TIMEOUT: Duration = Duration::from_secs(120);

// GET VPN rows 11, 103
#[test]
#[ignore = "needs root"]
fn without_key_servers_traffic_flows_until_staged_key_expires() {
    // The scaled key lifetime is 3600 s * 0.004 = 14.4 s.
    let rig = e2e::rig::up_scaled("quickstart.yaml", "silence", Some(2), "0.004").expect("lab");
    let watch = rig.start_audit().expect("capture");
    let traffic = rig.start_traffic("m-1", "m-2", 1_000).expect("traffic");
    Rig::wait_for("traffic", TIMEOUT, || Ok((traffic.received() > 100).then_some(())))
        .expect("traffic");
    // Wait until the middle of a key's lifetime. Right after a rollover, the next key may not have
    // reached the members yet.
    let has_staged_key = |name: &str| -> anyhow::Result<bool> {
        let status = rig.member_status(name)?;
        let mut keys = status["groups"][0]["trafficKeys"].as_array().into_iter().flatten();
        Ok(keys.any(|key| key["activatesInSeconds"].as_f64() > Some(8.0)))
    };
    Rig::wait_for("members to hold the next key", TIMEOUT, || {
        Ok((has_staged_key("m-1")? && has_staged_key("m-2")?).then_some(()))
    })
    .expect("a staged key");
    let first = rig.active_spi("m-1").expect("status");
    rig.kill_key_servers().expect("kill");
    // The staged key becomes active even though no key server is running.
    Rig::wait_for(
        "the staged key",
        TIMEOUT,
        || Ok((rig.active_spi("m-1")? != first).then_some(())),
    )
    .expect("staged");
    // Some packets are always in flight, so allow a small difference between sent and received.
    Rig::wait_for("traffic under the staged key", TIMEOUT, || {
        Ok((traffic.missing() < 100).then_some(()))
    })
    .expect("traffic");
    // Once the last key expires, packets stop arriving.
    let mut sent_with_key = 0;
    Rig::wait_for("the last key to expire", TIMEOUT, || {
        let sent = traffic.sent();
        if rig.active_spi("m-1")?.is_none() {
            return Ok(Some(()));
        }
        sent_with_key = sent;
        Ok(None)
    })
    .expect("end");
    let sent = traffic.sent();
    Rig::wait_for("more packets to be dropped", TIMEOUT, || {
        Ok((traffic.sent() > sent + 2_000).then_some(()))
    })
    .expect("traffic");
    // Poll, because sent packets may still be queued for the member.
    Rig::wait_for("drops to be counted as no_security_association", TIMEOUT, || {
        let dropped = rig.member_status("m-1")?["drops"]["no_security_association"].as_u64();
        Ok((dropped >= Some(1_000)).then_some(()))
    })
    .expect("drops");
    let report = traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    println!("{report:?} {audit:?}");
    assert!(
        report.received < sent + 200,
        "packets arrived after the last key expired ({sent} were sent before expiry): {report:?}"
    );
    // Allow for packets that were still queued when the key expired. One key lifetime covers more
    // than 14,000 packets.
    assert!(
        sent_with_key < report.received + 3_000,
        "too many of the {sent_with_key} packets sent with a valid key were lost: {report:?}"
    );
    assert!(audit.has_passed_audit(), "{audit:?}");
}
