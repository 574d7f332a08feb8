//! Tests volume-based key lifetimes. A key expires by time or by kilobytes, whichever limit is
//! reached first.

use std::time::Duration;

use e2e::rig::{Rig, example_path};

/// A timeout that is long enough to reach the volume limit, but shorter than the key lifetime.
const TIMEOUT: Duration = Duration::from_secs(120);

// GET VPN row 129
#[test]
#[ignore = "needs root"]
fn volume_limit_triggers_early_rekey_without_packet_loss() {
    let text = std::fs::read_to_string(example_path("quickstart.yaml")).expect("example");
    let limited = text.replace(
        "    lifetimeSeconds: 3600\n",
        "    lifetimeSeconds: 600\n    lifetimeKilobytes: 2560\n",
    );
    assert_ne!(limited, text, "the example must contain lifetimeSeconds: 3600");
    let limited = limited.replace("  rekey:\n", "  rekey:\n    leadTimeSeconds: 30\n");
    let rig = Rig::up_from_yaml(&limited, "volume", Some(4)).expect("lab");
    let watch = rig.start_audit().expect("capture");
    // These two members stay far below the volume limit.
    let light_traffic = rig.start_traffic("m-3", "m-4", 50).expect("traffic");
    let before = rig.active_spi("m-3").expect("status");
    assert!(before.is_some());
    // At this rate a key lasts eleven seconds, which is enough to stage the next key even if an
    // election comes first.
    let heavy_traffic = rig.start_traffic("m-1", "m-2", 1_000).expect("traffic");
    Rig::wait_for("an early key change", TIMEOUT, || {
        Ok((rig.active_spi("m-3")? != before).then_some(()))
    })
    .expect("another key by volume");
    // The replacement key must expire by volume too.
    let second = rig.active_spi("m-3").expect("status");
    Rig::wait_for("a second key change", TIMEOUT, || {
        Ok((rig.active_spi("m-3")? != second).then_some(()))
    })
    .expect("another key by volume");
    let heavy_traffic = heavy_traffic.stop().expect("traffic");
    let light_traffic = light_traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    println!("{heavy_traffic:?}; {light_traffic:?}");
    assert_eq!(heavy_traffic.lost(), 0, "{heavy_traffic:?}");
    assert_eq!(light_traffic.lost(), 0, "{light_traffic:?}");
    assert!(audit.has_passed_audit(), "{audit:?}");
}
