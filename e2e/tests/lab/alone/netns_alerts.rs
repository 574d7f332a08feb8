//! Runs the chart's alerts on a real Prometheus, and checks that each fault fires only the expected
//! alerts.

use std::process::{Child, Command, Stdio};

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, example};

use crate::support::prometheus::Prometheus;

/// A `ping` process outside the group that sends plaintext to a member. It is killed on drop.
struct Clear(Child);

impl Clear {
    fn send(rig: &Rig, to: &str) -> Self {
        let core = rig.lab.lab_name().core_namespace();
        let address = rig.lab.node(to).expect("node").addresses.ipv4.to_string();
        let ping = Command::new("ip")
            .args(["netns", "exec", &core, "ping", "-q", "-i", "0.2", &address])
            .stdout(Stdio::null())
            .spawn();
        Self(ping.expect("ping starts"))
    }
}

impl Drop for Clear {
    fn drop(&mut self) {
        // Ignore errors, because `ping` has already exited if it could not send.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root, prometheus and promtool"]
fn every_alert_fires_for_its_cause_and_no_other_with_it() {
    // Make an unacknowledged rekey time out after two seconds instead of 30.
    let text = std::fs::read_to_string(example("quickstart.yaml")).expect("the example");
    let unicast = "transport: Unicast\n    unicast:\n      acknowledgementTimeoutSeconds: 1\n    retransmit:\n      attempts: 1";
    let text = text.replace("transport: Unicast", unicast);
    let rig = Rig::up_text(&text, "alerts", Some(4)).expect("lab");
    let prometheus = Prometheus::start(&rig);

    // All key servers know about the rekey, but only the sender counts it. The counter starts at
    // zero, so `increase` sees the first rekey.
    rig.rekey(&RekeyRequest::default()).expect("a rekey");
    let acknowledged = "getvpn_rekey_total{result=\"acknowledged\"}";
    prometheus.until(&rig, &format!("sum(increase({acknowledged}[1m])) > 0"));
    prometheus.until(&rig, &format!("sum({acknowledged}) == 1"));
    prometheus.until_firing(&rig, &[]);

    // An eviction causes two rekeys, and the killed member acknowledges neither.
    let clear = Clear::send(&rig, "m-1");
    rig.kill("m-4").expect("killed");
    rig.evict("m-3").expect("evicted");
    let members = [
        "GetVpnMemberDown of m-4",
        "GetVpnMembersUnregistered of 1234",
        "GetVpnRekeyUnacknowledged of main",
    ];
    prometheus.until_firing(
        &rig,
        &[&members[..], &["GetVpnClearTraffic of m-1"]].concat(),
    );
    drop(clear);

    let (primary, _) = rig.primary().expect("a primary");
    let servers = rig.lab.key_servers().map(|node| node.name.clone());
    let others: Vec<String> = servers.filter(|name| *name != primary).collect();
    rig.kill(&others[0]).expect("killed");
    prometheus.until_firing(
        &rig,
        &[&members[..], &["GetVpnQuorumAtRisk of main"]].concat(),
    );
    rig.kill(&others[1]).expect("killed");
    let lost = [&members[..], &["GetVpnNoPrimary of main"]].concat();
    prometheus.until_firing(&rig, &lost);

    // The alert must keep firing when the key servers' scrape targets disappear too.
    rig.kill(&primary).expect("killed");
    prometheus.forget("getvpn-key-servers");
    prometheus.until(
        &rig,
        "absent_over_time(up{job=\"getvpn-key-servers\"}[3s]) \
         and on () count_over_time(ALERTS{alertname=\"GetVpnNoPrimary\", alertstate=\"firing\"}[3s]) > 4",
    );
    prometheus.until_firing(&rig, &lost);
}
