//! Looks for marked payloads in every packet that enters a node, from a pod or from the wire.

use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::CLUSTER_CONFIG;
use e2e_cluster::netns;
use testbed::capture::{LiveCapture, Packet};

use crate::application::{Node, Twin};
use crate::flow::Kind;
use crate::history::Plaintext;
use crate::world::World;

const INTERVAL: Duration = Duration::from_millis(100);

/// Captures on `node` until the run is over, and again after each boot.
pub(crate) fn watch(world: &World, node: Node) -> Result<()> {
    let name = CLUSTER_CONFIG.node(node.0).name;
    let namespace = netns::name_for(&world.cluster.paths, &name);
    let markers = Twin::BOTH.map(Twin::marker);
    while world.tick(INTERVAL) {
        let init = world.cluster.find_process("init", &name)?;
        if !init.is_alive() {
            continue;
        }
        let ((sender, frames), markers) = (mpsc::channel(), markers.clone());
        let on_frame = move |(): &mut (), frame: &testbed::capture::Frame<'_>| {
            let text = String::from_utf8_lossy(frame.bytes);
            for (twin, marker) in Twin::BOTH.into_iter().zip(&markers) {
                if text.contains(marker) {
                    let _ = sender.send((twin, frame.time, frame.bytes.to_vec()));
                }
            }
            Ok(())
        };
        // The node's namespace gets its name just after the node has started.
        let Ok(capture) = LiveCapture::start(&namespace, (), on_frame) else {
            continue;
        };
        let drain = || frames.try_iter().for_each(|frame| record(world, node, &frame));
        while world.tick(INTERVAL) && init.is_alive() {
            drain();
        }
        let ((), dropped) = capture.finish()?;
        drain();
        ensure!(dropped == 0, "the capture on {name} missed {dropped} packets");
    }
    Ok(())
}

fn record(world: &World, node: Node, (twin, time, frame): &(Twin, Duration, Vec<u8>)) {
    if *twin == Twin::Plain {
        *world.history().plain_packets.entry(node.0).or_default() += 1;
        return;
    }
    let text = String::from_utf8_lossy(frame);
    let is_marked = |kind: &Kind| text.contains(&format!("{}-{}", twin.marker(), kind.name()));
    // A marker that is cut off counts as the kind that passes all namespaces.
    let kind = Kind::ALL.into_iter().find(is_marked).unwrap_or(Kind::Sql);
    let source = Packet::parse(frame).map(|it| it.source);
    let packet = Packet::parse(frame).map_or_else(String::new, |it| {
        let (from, to) = it.ports().unwrap_or_default();
        format!("{} port {from} to {} port {to}", it.source, it.destination)
    });
    let time = world.time_of(k8s_openapi::jiff::Timestamp::UNIX_EPOCH + *time);
    let packet = format!("{packet} on node {}", node.0);
    world.history().plaintext.push(Plaintext { time, kind, source, packet });
}
