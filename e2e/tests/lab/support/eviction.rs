//! Checks the effect of an eviction.

use std::collections::BTreeSet;
use std::time::Duration;

use e2e::rig::Rig;

/// Maximum time for members to notice a change on their key servers.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the SPIs of all keys that a member holds.
pub(crate) fn spis(rig: &Rig, member: &str) -> BTreeSet<String> {
    let status = rig.member_status(member).expect("status");
    let keys = status["groups"][0]["trafficKeys"].as_array();
    let spis = keys.into_iter().flatten().map(|key| key["spi"].to_string());
    spis.collect()
}

/// Waits until m-1 and m-2 share no key with `evicted`, then checks that they reach each other and
/// `evicted` reaches neither.
pub(crate) fn assert_cut_off(rig: &Rig, evicted: &str) {
    Rig::wait_for("the keys of the evicted member to be retired", TIMEOUT, || {
        let evicted_spis = spis(rig, evicted);
        let retired = ["m-1", "m-2"].map(|member| spis(rig, member).is_disjoint(&evicted_spis));
        Ok((retired == [true; 2]).then_some(()))
    })
    .expect("the eviction takes effect");
    let reaches = |from: &str, to: &str, seconds: &str| {
        let address = rig.lab.node(to).expect("node").addresses.ipv4.to_string();
        rig.run(from, &["ping", "-c", "1", "-w", seconds, &address]).is_ok()
    };
    assert!(reaches("m-1", "m-2", "30"));
    assert!(!reaches(evicted, "m-1", "1") && !reaches(evicted, "m-2", "1"));
}
