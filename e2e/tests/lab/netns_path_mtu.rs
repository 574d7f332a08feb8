//! Tests paths whose MTU is smaller than the MTU of the links at the edge.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use e2e::rig::Rig;
use e2e::rig::resources::read_example;

use super::support::host::{Host, run_on_node};
use super::support::transfer::Transfer;

/// Runs `ip` outside the lab nodes, because a network namespace created inside a node would only be
/// visible there.
fn run_ip(line: &str) {
    let status = Command::new("ip").args(line.split(' ')).status();
    assert!(status.expect("ip is installed").success(), "ip {line}");
}

/// Attaches a host behind the member `m-<number>`, which becomes its gateway. The host has the
/// addresses .2 to .4 in subnet `100 + number`.
fn attach_host(rig: &mut Rig, encapsulation: &str, number: u16) -> Host {
    let member = format!("m-{number}");
    let site = 100 + number;
    let host = Host(format!("{encapsulation}-{}-{number}", std::process::id()));
    let Host(name) = &host;
    run_ip(&format!("netns add {name}"));
    for line in [
        "sysctl -qw net.ipv4.ip_forward=1",
        "sysctl -qw net.ipv6.conf.all.forwarding=1",
        &format!("ip link add site type veth peer name eth0 netns {name}"),
        &format!("ip address add 10.1.{site}.1/24 dev site"),
        &format!("ip address add fd00:1:{site}::1/64 dev site nodad"),
        "ip link set site up",
    ] {
        run_on_node(rig, &member, line);
    }
    run_ip(&format!("-n {name} link set lo up"));
    for last in [2, 3, 4] {
        run_ip(&format!("-n {name} address add 10.1.{site}.{last}/24 dev eth0"));
        run_ip(&format!("-n {name} address add fd00:1:{site}::{last}/64 dev eth0 nodad"));
    }
    run_ip(&format!("-n {name} link set eth0 up"));
    run_ip(&format!("-n {name} route add default via 10.1.{site}.1"));
    run_ip(&format!("-n {name} route add default via fd00:1:{site}::1"));
    run_on_node(rig, "core", &format!("ip route add 10.1.{site}.0/24 via 10.1.{number}.2"));
    run_on_node(rig, "core", &format!("ip route add fd00:1:{site}::/64 via fd00:1:{number}::2"));
    // Restart the member, so that it detects at startup that it is a gateway.
    rig.kill(&member).expect("kill");
    rig.heal(&member).expect("heal");
    host
}

#[test]
#[ignore = "needs root"]
fn transfers_survive_path_mtu_reduction_with_and_without_icmp() {
    drop(run_mtu_reduction("UDP"));
}

#[test]
#[ignore = "needs root"]
fn raw_esp_uses_fast_path_and_survives_path_mtu_reduction() {
    let rig = run_mtu_reduction("ESP");
    Rig::wait_for("a flow on the fast path", Duration::from_secs(60), || {
        let flows = rig.run("m-2", &["nft", "list set netdev getvpn_m-2_esp flows"])?;
        Ok(flows.contains("elements").then_some(()))
    })
    .expect("a flow");
}

/// Lowers the path MTU during TCP transfers between two sites, first with and then without ICMP
/// errors from the router. Returns the lab.
fn run_mtu_reduction(encapsulation: &str) -> Rig {
    let rule = "    - name: branches-ipv6\n      action: Permit\n      source: fd00:1::/32\n      destination: fd00:1::/32\n";
    let encapsulated = format!("  transform:\n    encapsulation: {encapsulation}\n");
    let text = read_example("quickstart.yaml")
        .replace("  rules:\n", &format!("  rules:\n{rule}"))
        .replace("  transform:\n", &encapsulated);
    let name = format!("path-{}", encapsulation.to_lowercase());
    let mut rig = Rig::up_from_yaml(&text, &name, Some(2)).expect("lab");
    let (first, second) = [1, 2].map(|number| attach_host(&mut rig, encapsulation, number)).into();
    let mut transfers = ["10.1.102.2", "fd00:1:102::2", "10.1.102.3", "fd00:1:102::3"].map(|to| {
        let address: IpAddr = to.parse().expect("an address");
        let mut transfer = Transfer::open(&first.0, &second.0, address);
        transfer.send_chunk();
        (to, transfer)
    });
    let (with_icmp, without_icmp) = transfers.split_at_mut(2);
    let shrink = |transfers: &mut [(&str, Transfer)]| {
        for (to, transfer) in transfers {
            let gateway = if to.contains(':') { "fd00:1:2::2" } else { "10.1.2.2" };
            run_on_node(&rig, "core", &format!("ip route add {to} via {gateway} mtu lock 1400"));
            println!("{to}: {:?}", transfer.send_chunk());
            transfer.send_chunk();
        }
    };
    shrink(with_icmp);
    // Datagrams are not retransmitted, so only an ICMP error can reveal the path MTU. The gateway
    // then fragments them, and they arrive.
    let low_mtu_route = "ip route add 10.1.102.4 via 10.1.2.2 mtu lock 1400";
    run_on_node(&rig, "core", low_mtu_route);
    let ping = "ping -q -M dont -s 1350 -c 1 -i 0.2 -w 60 10.1.102.4";
    run_ip(&format!("netns exec {} {ping}", first.0));
    let drop_icmp_rules = "table inet silence { chain out { type filter hook output priority 0; icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }";
    rig.run("core", &["nft", drop_icmp_rules]).expect("silence");
    shrink(without_icmp);
    rig
}
