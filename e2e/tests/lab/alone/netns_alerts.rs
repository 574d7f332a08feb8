//! Runs the chart's alerts on a real Prometheus, and checks that each fault fires only the expected
//! alerts.

use std::process::{Child, Command, Stdio};

use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, example_path};

use crate::support::prometheus::Prometheus;

/// A `ping` process outside the group that sends plaintext to a member. It is killed on drop.
struct PlaintextSender(Child);

impl PlaintextSender {
    fn start(rig: &Rig, to: &str) -> Self {
        let core = rig.lab.name.core_router_netns_name();
        let address = rig.lab.node(to).expect("node").addresses.ipv4.to_string();
        let ping = Command::new("ip")
            .args(["netns", "exec", &core, "ping", "-q", "-i", "0.2", &address])
            .stdout(Stdio::null())
            .spawn();
        Self(ping.expect("ping starts"))
    }
}

impl Drop for PlaintextSender {
    fn drop(&mut self) {
        // Ignore errors, because `ping` has already exited if it could not send.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root, prometheus and promtool"]
fn each_fault_fires_only_its_expected_alerts() {
    // Make an unacknowledged rekey time out after two seconds instead of 30.
    let text = std::fs::read_to_string(example_path("quickstart.yaml")).expect("the example");
    let unicast = "transport: Unicast\n    unicast:\n      acknowledgementTimeoutSeconds: 1\n    retransmit:\n      attempts: 1";
    let text = text.replace("transport: Unicast", unicast);
    let rig = Rig::up_from_yaml(&text, "alerts", Some(4)).expect("lab");
    let prometheus = Prometheus::start(&rig);

    // All key servers know about the rekey, but only the sender counts it. The counter starts at
    // zero, so `increase` sees the first rekey.
    rig.rekey(&RekeyRequest::default()).expect("a rekey");
    let acknowledged = "getvpn_rekey_total{result=\"acknowledged\"}";
    prometheus.wait_for_result(&rig, &format!("sum(increase({acknowledged}[1m])) > 0"));
    prometheus.wait_for_result(&rig, &format!("sum({acknowledged}) == 1"));
    prometheus.wait_for_alerts(&rig, &[]);

    // An eviction causes two rekeys, and the killed member acknowledges neither.
    let plaintext_sender = PlaintextSender::start(&rig, "m-1");
    rig.kill("m-4").expect("killed");
    rig.evict("m-3").expect("evicted");
    let member_alerts = [
        "GetVpnMemberDown of m-4",
        "GetVpnMembersUnregistered of 1234",
        "GetVpnRekeyUnacknowledged of main",
    ];
    prometheus
        .wait_for_alerts(&rig, &[&member_alerts[..], &["GetVpnClearTraffic of m-1"]].concat());
    drop(plaintext_sender);

    let (primary, _) = rig.primary().expect("a primary");
    let servers = rig.lab.key_servers().map(|node| node.name.clone());
    let secondaries: Vec<String> = servers.filter(|name| *name != primary).collect();
    rig.kill(&secondaries[0]).expect("killed");
    prometheus
        .wait_for_alerts(&rig, &[&member_alerts[..], &["GetVpnQuorumAtRisk of main"]].concat());
    rig.kill(&secondaries[1]).expect("killed");
    let no_primary_alerts = [&member_alerts[..], &["GetVpnNoPrimary of main"]].concat();
    prometheus.wait_for_alerts(&rig, &no_primary_alerts);

    // The alert must keep firing when the key servers' scrape targets disappear too.
    rig.kill(&primary).expect("killed");
    prometheus.remove_targets("getvpn-key-servers");
    prometheus.wait_for_result(
        &rig,
        "absent_over_time(up{job=\"getvpn-key-servers\"}[3s]) \
         and on () count_over_time(ALERTS{alertname=\"GetVpnNoPrimary\", alertstate=\"firing\"}[3s]) > 4",
    );
    prometheus.wait_for_alerts(&rig, &no_primary_alerts);
}
