//! Checks that no plaintext leaks while firewalls, network managers or administrators change a
//! member's host.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use e2e::rig::{Rig, example_path};
use testbed::node_control;

/// Number of pings in one round. They are sent two milliseconds apart.
const PINGS_PER_ROUND: &str = "1000";
/// The ruleset that the host's own firewall service loads.
const HOST_FIREWALL_RULES: &str = "table inet firewall { chain forward { type filter hook forward priority 0; policy accept; }; }";

type Disruption = fn(&mut Rig);

fn run_on_member(rig: &Rig, line: &str) {
    let args: Vec<&str> = line.split(' ').collect();
    rig.run("m-1", &args).expect(line);
}

/// Pings `m-2` from `m-1` throughout `disruption`. Returns the number of requests sent and of
/// replies received.
fn ping_during(rig: &mut Rig, disruption: Disruption) -> (u64, u64) {
    let namespace = rig.lab.node("m-1").expect("node").namespace.clone();
    let target = rig.lab.node("m-2").expect("node").addresses.ipv4;
    let done = AtomicBool::new(false);
    let (started_tx, started_rx) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let pings = scope.spawn(|| {
            let mut counts = (0, 0);
            loop {
                let mut ping = Command::new("ip")
                    .args(["netns", "exec", &namespace, "ping", "-n", "-i", "0.002"])
                    .args(["-W", "1", "-c", PINGS_PER_ROUND, &target.to_string()])
                    .stdout(Stdio::piped())
                    .stderr(Stdio::null())
                    .spawn()
                    .expect("ping");
                let text = BufReader::new(ping.stdout.take().expect("piped"));
                for line in text.lines().map_while(Result::ok) {
                    // The first line of output shows that ping has started.
                    let _ = started_tx.send(());
                    if let Some((sent, rest)) = line.split_once(" packets transmitted, ") {
                        let answered = rest.split(' ').next().unwrap_or_default();
                        counts.0 += sent.parse::<u64>().expect("a number");
                        counts.1 += answered.parse::<u64>().expect("a number");
                    }
                }
                ping.wait().expect("ping exits");
                if done.load(Ordering::Acquire) {
                    return counts;
                }
            }
        });
        started_rx.recv().expect("a ping");
        disruption(rig);
        done.store(true, Ordering::Release);
        pings.join().expect("pings")
    })
}

fn reload_rules(rig: &mut Rig) {
    let rules = format!("flush ruleset; {HOST_FIREWALL_RULES}");
    rig.run("m-1", &["nft", &rules]).expect("rules");
}

/// Simulates `systemctl restart` of a firewall service, which flushes the ruleset and then loads
/// its own rules.
fn restart_firewall(rig: &mut Rig) {
    run_on_member(rig, "nft flush ruleset");
    rig.run("m-1", &["nft", HOST_FIREWALL_RULES]).expect("rules");
}

/// Removes the routing rules and routes that systemd-networkd deletes by default when it starts.
fn apply_netplan(rig: &mut Rig) {
    run_on_member(rig, "ip rule delete proto 179");
    run_on_member(rig, "ip rule delete proto 179");
    run_on_member(rig, "ip rule delete proto 179");
    for table in ["7848", "7850", "7851"] {
        // Ignore errors, because one of these routing tables is not in use.
        let _ = rig.run("m-1", &["ip", "route", "flush", "table", table]);
    }
}

fn renew_address(rig: &mut Rig) {
    let address = rig.lab.node("m-1").expect("node").addresses.ipv4;
    let routes = rig.run("m-1", &["ip", "route", "show", "default"]).expect("routes");
    run_on_member(rig, &format!("ip address delete {address}/24 dev eth0"));
    run_on_member(rig, &format!("ip address add {address}/24 dev eth0"));
    run_on_member(rig, &format!("ip route replace {}", routes.trim()));
}

fn flap_uplink(rig: &mut Rig) {
    let routes = rig.run("m-1", &["ip", "route", "show", "default"]).expect("routes");
    run_on_member(rig, "ip link set eth0 down");
    run_on_member(rig, "ip link set eth0 up");
    run_on_member(rig, &format!("ip route replace {}", routes.trim()));
}

/// Stops the member gracefully, restarts the host firewall while the member is down, and starts the
/// member again.
fn restart_member(rig: &mut Rig) {
    node_control::kill(&rig.lab, "m-1", false).expect("the member exits");
    restart_firewall(rig);
    rig.heal("m-1").expect("registered");
}

/// Makes the member fail to start three times: with a wrong interface, with a missing configuration
/// file, and without `CAP_NET_ADMIN`. Then starts it normally.
fn fail_to_start(rig: &mut Rig) {
    node_control::kill(&rig.lab, "m-1", false).expect("the member exits");
    let node = rig.lab.node("m-1").expect("node").clone();
    let binary = node.program.display().to_string();
    let valid_config = node.configuration.display().to_string();
    let text = std::fs::read_to_string(&valid_config).expect("configuration");
    let invalid_config = format!("{valid_config}.wrong");
    std::fs::write(&invalid_config, text.replace("- eth0", "- eth9")).expect("a file");
    let drop_net_admin = ["setpriv", "--bounding-set", "-net_admin", "--inh-caps", "-net_admin"];
    let attempts: [(&[&str], &str); 3] =
        [(&[], &invalid_config), (&[], "/nowhere.yaml"), (&drop_net_admin, &valid_config)];
    for (wrapper, file) in attempts {
        let command = [wrapper, &[&binary, "run", "--config", file]].concat();
        rig.run("m-1", &command).expect_err("the member must fail to start");
        restart_firewall(rig);
    }
    std::fs::remove_file(&invalid_config).expect("the temporary configuration is removed");
    rig.heal("m-1").expect("registered");
}

fn assert_no_leak_during(rig: &mut Rig, disruptions: &[(&str, Disruption)]) {
    for (description, disruption) in disruptions {
        let watch = rig.start_audit().expect("capture");
        let (sent, answered) = ping_during(rig, *disruption);
        let audit = watch.finish().expect("capture");
        println!(
            "{description}: {sent} pings, {} lost, {} unencrypted",
            sent - answered,
            audit.clear_protected
        );
        assert!(sent >= 1_000, "{description}");
        assert_eq!(audit.clear_protected, 0, "{description}: {audit:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn no_plaintext_leaks_while_host_firewall_and_network_change() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "surroundings", Some(2)).expect("lab");
    let disruptions: [(&str, Disruption); 7] = [
        ("rules reloaded", reload_rules),
        ("firewall restarted", restart_firewall),
        ("netplan applied", apply_netplan),
        ("address renewed", renew_address),
        ("uplink changed", flap_uplink),
        ("member restarted", restart_member),
        ("member failed to start", fail_to_start),
    ];
    assert_no_leak_during(&mut rig, &disruptions);
    assert_eq!(rig.ping_all().expect("ping"), (2, 2), "connectivity must recover");

    // Repeat the restarts while the member has no keys.
    rig.kill_key_servers().expect("kill");
    rig.kill("m-1").expect("kill");
    rig.start_until("m-1", "the member to be closed", |status| {
        status["guard"]["installed"] == true && status["guard"]["closed"] == true
    })
    .expect("closed");
    assert_no_leak_during(&mut rig, &disruptions[1..2]);
    let restart: Disruption = |rig| {
        node_control::kill(&rig.lab, "m-1", false).expect("the member exits");
        restart_firewall(rig);
        rig.start("m-1").expect("started");
    };
    assert_no_leak_during(&mut rig, &[("member without keys restarted", restart)]);
}
