//! Measures the effect of `allowedNamespaces` on the pods of a namespace.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{NODES, Namespace};

use super::application::{
    Application, GROUP, MEMBERS_PORT, PACKET_RATE, PodKind, TestPod, create_group_members,
    ensure_encrypted, set_allowed,
};

/// The time for which the scenario watches for certificates, rekeys and packets that should not
/// appear. It exceeds the lifetime of a roster entry that a member learned from traffic.
const OBSERVATION_TIME: Duration = Duration::from_secs(30);

pub(super) fn run(application: &Application<'_>) -> Result<()> {
    let cluster = application.cluster;
    let web = &application.web;
    let db = Namespace::new(cluster, "load-db")?;
    let start = |namespace, node| TestPod::start(namespace, PodKind::Node, node, "true");
    let wait_for = |condition: &str| {
        let condition = format!("--for=jsonpath={condition}");
        db.kubectl(&["wait", "groupmember/node", &condition, "--timeout=120s"])
    };
    let front = start(web, NODES[0])?;
    let back = start(&application.api, NODES[1])?;
    // Start these pods before their GroupMember exists, because the webhook would refuse them.
    let [first, second, third] = [0, 1, 0].map(|node| start(&db, NODES[node]));
    let pods = [first?, second?, third?];

    let certificates = || cluster.sum_operator_metrics("getvpn_operator_certificates_issued_total");
    let before = certificates()?;
    create_group_members(&db)?;
    wait_for(r#"{.status.conditions[?(@.type=="Ready")].reason}=NotAllowed"#)?;
    std::thread::sleep(OBSERVATION_TIME);
    let issued = certificates()? - before;
    println!("  not allowed: {issued} certificates");
    ensure!(issued == 0.0, "certificates were issued");
    set_allowed(&db, true)?;
    wait_for("{.status.pods.registered}=3")?;
    println!("  allowed: {} certificates", certificates()? - before);

    let capture = application.start_capture()?;
    let others = front.send_to(&back, MEMBERS_PORT)?;
    let inbound = front.send_to(&pods[0], MEMBERS_PORT)?;
    let outbound = pods[1].send_to(&front, MEMBERS_PORT)?;
    set_allowed(&db, false)?;
    std::thread::sleep(OBSERVATION_TIME);
    for (direction, traffic) in [("to", inbound), ("from", outbound)] {
        let report = traffic.stop()?;
        let seconds = report.received as f64 / f64::from(PACKET_RATE);
        println!("  withdrawn: packets {direction} the namespace arrived for {seconds:.1} s");
        ensure!(report.lost() > 0, "the namespace is still reachable");
    }
    let lost = others.stop()?.lost();
    let log = web.kubectl(&["logs", &format!("{GROUP}-ks-0")])?;
    let rekeys = log.matches(r#""reason":"EvictionTrafficKeys""#).count();
    println!("  withdrawn: {rekeys} traffic key replacement(s); other members lost {lost} packets");
    ensure_encrypted(capture)?;
    ensure!(lost == 0, "other members lost packets");
    Ok(())
}
