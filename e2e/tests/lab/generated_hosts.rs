//! Differential test: sends the same flows through generated hosts without and with a member.
//!
//! `GETVPN_HOST_SEEDS=1000..1200` selects other seeds.

mod flows;
mod host;

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::rig::Rig;
use simulation::Rng;
use testbed::capture::Packet;
use testbed::{control, node_control};

use crate::gdoi_routers::start_capture;
use crate::support::host::run_on_node;
use flows::Flow;
use host::{FEATURES, GeneratedHost, OUTSIDE, PEER, ip};

/// The hosts take turns with these identities, because key servers limit how often each registers.
const MEMBERS: [&str; 4] = ["m-1", "m-3", "m-4", "m-5"];
const FLOW_TIMEOUT: Duration = Duration::from_millis(300);
/// Time that the member gets to start, or to follow a change of the host.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Features that the member must refuse, with the first step at which adding them has that effect,
/// and a part of the message.
const REFUSED: [(&str, usize, &str); 2] =
    [("route_without_device", 1, "`dev INTERFACE`"), ("early_source_rule", 0, "routing rule 100")];

/// The result of each flow, in the order of [`GeneratedHost::flows`].
type Outcomes = Vec<Result<Option<IpAddr>>>;

fn seeds() -> Range<u64> {
    let text = std::env::var("GETVPN_HOST_SEEDS").unwrap_or_else(|_| "0..20".to_owned());
    let (start, end) = text.split_once("..").expect("START..END");
    start.parse().expect("a seed")..end.parse().expect("a seed")
}

/// Returns the features to install at first, and those to toggle while the member runs.
fn generate(seed: u64) -> [Vec<&'static str>; 2] {
    let mut rng = Rng::new(seed, 0);
    [300, 250].map(|per_mille| {
        // A refusal leaves nothing to compare, so keep it rare.
        let mut choose = |feature| {
            rng.chance_per_mille(if REFUSED.iter().any(|it| it.0 == feature) {
                50
            } else {
                per_mille
            })
        };
        FEATURES.into_iter().filter(|feature| choose(*feature)).collect()
    })
}

fn send_all(flows: &[Flow]) -> Outcomes {
    std::thread::scope(|scope| {
        // The first attempt may only discover the path MTU.
        let send = |flow: &Flow| flow.send(FLOW_TIMEOUT).or_else(|_| flow.send(FLOW_TIMEOUT));
        let threads: Vec<_> = flows.iter().map(|flow| scope.spawn(move || send(flow))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    })
}

fn run_without_member(rig: &Rig, seed: u64) -> [Outcomes; 2] {
    let mut host = GeneratedHost::new(rig);
    generate(seed).map(|features| {
        features.into_iter().for_each(|feature| host.toggle(feature));
        send_all(&host.flows())
    })
}

/// Returns the number of flows that were compared.
fn run_with_member(rig: &mut Rig, member: &str, seed: u64, baseline: &[Outcomes]) -> Result<usize> {
    let mut host = GeneratedHost::new(rig);
    rig.lab.node_mut(member)?.namespace.clone_from(&host.netns.0);
    let capture = start_capture(rig);
    let mut compared = 0;
    for (step, (features, expected)) in generate(seed).into_iter().zip(baseline).enumerate() {
        features.into_iter().for_each(|feature| host.toggle(feature));
        if step == 0 {
            rig.start(member)?;
        }
        let refusal = REFUSED.iter().find(|(feature, first_step, _)| {
            host.features.contains_key(feature)
                && generate(seed)[*first_step..=step].concat().contains(feature)
        });
        compared += compare(rig, member, &host, expected, refusal.map(|it| it.2))
            .with_context(|| format!("step {step}"))?;
    }
    let (frames, dropped) = capture.finish()?;
    ensure!(dropped == 0, "the capture missed {dropped} packets");
    let packets: Vec<_> =
        frames.iter().filter_map(|frame| Packet::parse(frame)).filter(is_protected).collect();
    ensure!(compared == 0 || !packets.is_empty(), "the capture has no protected packet");
    for packet in packets {
        // Only the first fragment of an ESP packet has a port.
        let has_esp_port = packet.later_fragment || matches!(packet.ports(), Some((_, 4500)));
        let has_plaintext = packet.payload.ends_with(&flows::PAYLOAD[..8]);
        ensure!(
            has_esp_port && !has_plaintext,
            "unencrypted: protocol {} from {} to {}",
            packet.protocol,
            packet.source,
            packet.destination
        );
    }
    Ok(compared)
}

fn compare(
    rig: &Rig,
    member: &str,
    host: &GeneratedHost,
    expected: &Outcomes,
    refusal: Option<&str>,
) -> Result<usize> {
    Rig::wait_for("the member's readiness", TIMEOUT, || {
        match control::check_ready(rig.lab.node(member)?) {
            Ok(()) => ensure!(refusal.is_none(), "the member is ready"),
            Err(reason) => ensure!(refusal.is_some_and(|it| reason.contains(it)), reason),
        }
        Ok(Some(()))
    })?;
    let flows = host.flows();
    // Send every flow, because one that fails must not leak either.
    let outcomes = send_all(&flows);
    if refusal.is_some() {
        return Ok(0);
    }
    for ((flow, outcome), expected) in flows.iter().zip(outcomes).zip(expected) {
        if let Ok(expected) = *expected
            && outcome.ok() != Some(expected)
        {
            Rig::wait_for(&format!("{flow:?}"), TIMEOUT, || {
                let source = flow.send(4 * FLOW_TIMEOUT)?;
                ensure!(source == expected, "the source is {source:?}, not {expected:?}");
                Ok(Some(()))
            })?;
        }
    }
    Ok(expected.iter().flatten().count())
}

/// Returns whether the packet is between the peer and a protected address of the host or its guests.
/// Flows to [`OUTSIDE`] need no check, because nothing there could decrypt them.
fn is_protected(packet: &Packet<'_>) -> bool {
    let ends = [packet.source, packet.destination];
    ends.iter().any(|end| PEER.map(ip).contains(end))
        && ends.iter().any(|end| match end {
            IpAddr::V4(address) => matches!(address.octets(), [10, 8..=88, ..]),
            IpAddr::V6(address) => matches!(address.segments(), [0xfd00, 0x120..=0x122, ..]),
        })
}

#[test]
#[ignore = "needs root"]
fn flows_that_work_without_a_member_work_with_it() {
    let mut rig =
        Rig::up_from_yaml(include_str!("generated_hosts/lab.yaml"), "t-generated", Some(5))
            .expect("a lab");
    for member in rig.members() {
        node_control::kill(&rig.lab, &member.name, false).expect("stopped");
        let mut cleanup = processes::build_netns_command(&member.namespace, &member.program);
        processes::run(cleanup.args(["cleanup", "--config"]).arg(&member.configuration))
            .expect("cleaned up");
    }
    for member in MEMBERS {
        let path = &rig.lab.node(member).expect("a member").configuration;
        let mut config: serde_json::Value =
            serde_saphyr::from_str(&std::fs::read_to_string(path).expect("readable"))
                .expect("YAML");
        config["interfaces"] = ["eth0", "eth1"].into();
        std::fs::write(path, config.to_string()).expect("written");
    }
    for address in OUTSIDE {
        run_on_node(&rig, "core", &format!("ip address add {address} dev lo"));
    }

    let baselines: Vec<_> = seeds().map(|seed| run_without_member(&rig, seed)).collect();
    rig.heal("m-2").expect("registered");
    let mut compared = 0;
    let mut violations = 0;
    for ((seed, baseline), member) in seeds().zip(&baselines).zip(MEMBERS.iter().cycle()) {
        match run_with_member(&mut rig, member, seed, baseline) {
            Ok(count) => compared += count,
            Err(error) => {
                violations += 1;
                println!("seed {seed}, {:?}: {error:#}", generate(seed));
            }
        }
        rig.kill(member).expect("stopped");
    }
    let total = baselines.iter().flatten().flatten().count();
    println!(
        "{} hosts, {compared} of {total} flows compared, {violations} violations",
        baselines.len()
    );
    assert_eq!(violations, 0);
    assert!(2 * compared >= total, "too few flows work without a member");
}
