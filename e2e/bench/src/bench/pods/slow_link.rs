//! A second link between the nodes, with delay and loss. `wirefilter` needs no netem in the kernel.

use std::net::IpAddr;
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use e2e::cluster::{Cluster, NODES};

use super::TIMEOUT;
use crate::bench::pod_load::LinkQuality;

pub(super) const PACKAGES: [&str; 1] = ["vde-wirefilter"];
const DEVICES: [&str; 2] = ["slow-left", "slow-right"];
const ADDRESSES: [&str; 2] = ["198.18.0.1", "198.18.0.2"];
/// The bottleneck is in the kernel, and far below what `wirefilter` can carry.
const QDISC: &str = "tbf rate 100mbit burst 16k latency 20ms";

/// The link and its routes are removed on drop.
pub(super) struct SlowLink<'a> {
    cluster: &'a Cluster,
    wirefilter: Child,
}

impl<'a> SlowLink<'a> {
    pub(super) fn start(cluster: &'a Cluster, quality: LinkQuality) -> Result<Self> {
        // `wirefilter` must open the devices itself, because streams stall behind `dpipe` on a busy
        // machine. Its argument cannot contain a URL, but can name a file that does.
        let directory = tempfile::tempdir()?;
        let [left, right] = DEVICES.map(|device| directory.path().join(device));
        for (file, device) in [&left, &right].into_iter().zip(DEVICES) {
            std::fs::write(file, format!("tap://{device}\n"))?;
        }
        let wirefilter = cluster
            .command_on_machine(NODES[0], "nice")
            .args(["-n", "-20", "wirefilter"])
            .arg(format!("-v{}:{}", left.display(), right.display()))
            // It knows only whole milliseconds, so one direction has all the delay.
            .arg(format!("-dRL{}", quality.round_trip_ms))
            .arg(format!("-lLR{}", f64::from(quality.loss_per_mille) / 10.0))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot start wirefilter")?;
        let link = Self { cluster, wirefilter };
        let far_node = e2e_cluster::netns::name_for(&cluster.paths, NODES[1]);
        Cluster::wait_for("wirefilter to create its devices", TIMEOUT, || {
            link.run(0, &format!("ip link set {} netns {far_node}", DEVICES[1])).map(Some)
        })?;
        for (node, (device, address)) in DEVICES.into_iter().zip(ADDRESSES).enumerate() {
            link.run(node, &format!("ip address add {address}/30 dev {device}"))?;
            link.run(node, &format!("tc qdisc add dev {device} root {QDISC}"))?;
            link.run(node, &format!("ip link set {device} up"))?;
        }
        Ok(link)
    }

    /// Sends the other node's packets for `pod` over the link. `node` is the index of the pod's node.
    pub(super) fn add_route(&self, pod: IpAddr, node: usize) -> Result<()> {
        self.run(1 - node, &format!("ip route add {pod} via {}", ADDRESSES[node]))
    }

    fn run(&self, node: usize, line: &str) -> Result<()> {
        let mut command = self.cluster.command_on_machine(NODES[node], "env");
        processes::run(command.args(line.split(' ')))?;
        Ok(())
    }
}

impl Drop for SlowLink<'_> {
    fn drop(&mut self) {
        // This closes its standard input, at which it exits.
        let _ = self.wirefilter.wait();
    }
}
