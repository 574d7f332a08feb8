//! A gateway or VM on the nodes' network: a network namespace with a disk of its own.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Result;
use e2e::cluster::{Cluster, PodNetns};
use tempfile::TempDir;
use testbed::namespace::run_in;

use crate::command_line::Plugin;
use crate::load::{self, PORT};
use crate::outages::fixture::TIMEOUT;

pub(super) struct Machine<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    pub(super) address: SocketAddr,
    pub(super) network: PodNetns,
    pub(super) disk: TempDir,
}

pub(crate) fn run_on(cluster: &Cluster, machine: &str, script: &str) -> Result<String> {
    Ok(processes::run(cluster.command_on_machine(machine, "sh").args(["-ec", script]))?)
}

impl<'a> Machine<'a> {
    /// Creates a machine with an echo server and no interface.
    fn unplugged(cluster: &'a Cluster, name: &'static str, address: [u8; 4]) -> Self {
        let network = PodNetns::create(cluster, name).expect("a namespace");
        load::serve(&network);
        Self {
            cluster,
            name,
            address: (address, PORT).into(),
            network,
            disk: TempDir::new().expect("a directory"),
        }
    }

    pub(super) fn new(cluster: &'a Cluster, name: &'static str, number: u8) -> Self {
        let machine = Self::unplugged(cluster, name, [10, 100, 0, number]);
        let link = format!(
            "ip link add {name} up master wire type veth peer name ens3 netns {}",
            machine.network.name
        );
        run_on(cluster, "control", &link).expect("a link");
        machine.sh(&format!(
            "ip link set lo up; ip link set ens3 up; ip address add 10.100.0.{number}/24 dev ens3
            ip route add default via 10.100.0.1
            for n in 1 2; do ip route add 10.244.$n.0/24 via 10.100.0.1$n; done"
        ));
        machine
    }

    /// Makes this machine the router of 10.`number`.0.0/16, and returns a machine in that network.
    pub(super) fn add_lan(&self, name: &'static str, number: u8) -> Self {
        let machine = Self::unplugged(self.cluster, name, [10, number, 0, 10]);
        let script = format!(
            "ip link add {name} up type veth peer name eth0 netns {}; ip address add 10.{number}.0.1/16 dev {name}
            echo 1 >/proc/sys/net/ipv4/ip_forward",
            machine.network.name
        );
        processes::run(
            processes::build_netns_command(&self.network.name, "sh").args(["-ec", &script]),
        )
        .expect("a link");
        machine.sh(&format!("ip link set eth0 up; ip address add 10.{number}.0.10/16 dev eth0; ip route add default via 10.{number}.0.1"));
        machine
    }

    pub(super) fn ssh(&self, script: &str, input: &str) -> Result<String> {
        let script = format!(
            "mkdir -p $DISK/system /etc/systemd; mount --bind $DISK /var/lib; mount --bind $DISK /etc/systemd
            mount -t tmpfs none /run; mkdir -p /run/systemd/system; PATH=$PROGRAMS:$TOOLS:$PATH\n{script}"
        );
        let mut command = std::process::Command::new("ip");
        command
            .args(["netns", "exec", &self.network.name, "bash", "-ec", &script])
            .env("DISK", self.disk.path())
            .env("PROGRAMS", Plugin::binary_path().with_file_name(""))
            .env("TOOLS", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/hosts"));
        Ok(processes::run_with_input(&mut command, input)?)
    }

    pub(super) fn sh(&self, script: &str) -> String {
        self.ssh(script, "").expect(script)
    }

    pub(super) fn wait_until(&self, script: &str) {
        Cluster::wait_for(script, TIMEOUT, || self.ssh(script, "").map(Some)).expect(self.name);
    }

    pub(super) fn request(&self, to: SocketAddr) -> Result<()> {
        let stream = run_in(&self.network.name, || {
            Ok(TcpStream::connect_timeout(&to, Duration::from_secs(1)))
        })??;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        Ok(load::request(&stream)?)
    }

    pub(super) fn wait_until_it_reaches(&self, to: SocketAddr) {
        Cluster::wait_for(&format!("a response from {to}"), TIMEOUT, || self.request(to).map(Some))
            .expect(self.name);
    }

    pub(super) fn power_off(&self) {
        run_on(self.cluster, "control", &format!("ip link set {} down", self.name))
            .expect("unplugged");
        self.sh("systemctl disable; nft flush ruleset; conntrack -F");
    }

    /// Starts the member and then the network, and returns the time until `peer` responds.
    pub(super) fn boot(&self, peer: SocketAddr) -> Duration {
        let started = Instant::now();
        self.sh("systemctl enable");
        self.wait_until("nft list table inet getvpn_host");
        run_on(self.cluster, "control", &format!("ip link set {} up", self.name))
            .expect("plugged in");
        self.wait_until_it_reaches(peer);
        started.elapsed()
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.ssh("tail -n 25 /var/lib/log; gm-sidecar status || true", "");
            println!("{}: {}", self.name, state.unwrap_or_default());
        }
        drop(self.ssh("systemctl disable; ip link delete ens3", ""));
    }
}
