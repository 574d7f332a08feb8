//! Checks that no plaintext leaks while firewalls, network managers or administrators change a
//! member's host.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use e2e::rig::{Rig, example};
use testbed::node_control;

/// Number of pings in one round. They are sent two milliseconds apart.
const PINGS: &str = "1000";
/// The ruleset that the host's own firewall service loads.
const OWN_RULES: &str = "table inet firewall { chain forward { type filter hook forward priority 0; policy accept; }; }";

type Event = fn(&mut Rig);

fn run(rig: &Rig, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    rig.run("m-1", &words).expect(line);
}

/// Pings `m-2` from `m-1` throughout `disruption`. Returns the number of requests sent and of
/// replies received.
fn ping_through(rig: &mut Rig, event: Event) -> (u64, u64) {
    let namespace = rig.lab.node("m-1").expect("node").namespace.clone();
    let target = rig.lab.node("m-2").expect("node").addresses.ipv4;
    let over = AtomicBool::new(false);
    let (begun, begins) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let pings = scope.spawn(|| {
            let mut counts = (0, 0);
            loop {
                let mut ping = Command::new("ip")
                    .args(["netns", "exec", &namespace, "ping", "-n", "-i", "0.002"])
                    .args(["-W", "1", "-c", PINGS, &target.to_string()])
                    .stdout(Stdio::piped())
                    .stderr(Stdio::null())
                    .spawn()
                    .expect("ping");
                let text = BufReader::new(ping.stdout.take().expect("piped"));
                for line in text.lines().map_while(Result::ok) {
                    // The first line of output shows that ping has started.
                    let _ = begun.send(());
                    if let Some((sent, rest)) = line.split_once(" packets transmitted, ") {
                        let answered = rest.split(' ').next().unwrap_or_default();
                        counts.0 += sent.parse::<u64>().expect("a number");
                        counts.1 += answered.parse::<u64>().expect("a number");
                    }
                }
                ping.wait().expect("ping exits");
                if over.load(Ordering::Acquire) {
                    return counts;
                }
            }
        });
        begins.recv().expect("a ping");
        event(rig);
        over.store(true, Ordering::Release);
        pings.join().expect("pings")
    })
}

fn reload_rules(rig: &mut Rig) {
    let rules = format!("flush ruleset; {OWN_RULES}");
    rig.run("m-1", &["nft", &rules]).expect("rules");
}

/// Simulates `systemctl restart` of a firewall service, which flushes the ruleset and then loads
/// its own rules.
fn restart_firewall(rig: &mut Rig) {
    run(rig, "nft flush ruleset");
    rig.run("m-1", &["nft", OWN_RULES]).expect("rules");
}

/// Removes the routing rules and routes that systemd-networkd deletes by default when it starts.
fn apply_netplan(rig: &mut Rig) {
    run(rig, "ip rule delete proto 179");
    run(rig, "ip rule delete proto 179");
    run(rig, "ip rule delete proto 179");
    for table in ["7848", "7850", "7851"] {
        // Ignore errors, because one of these routing tables is not in use.
        let _ = rig.run("m-1", &["ip", "route", "flush", "table", table]);
    }
}

fn renew_address(rig: &mut Rig) {
    let address = rig.lab.node("m-1").expect("node").addresses.ipv4;
    let routes = rig
        .run("m-1", &["ip", "route", "show", "default"])
        .expect("routes");
    run(rig, &format!("ip address delete {address}/24 dev eth0"));
    run(rig, &format!("ip address add {address}/24 dev eth0"));
    run(rig, &format!("ip route replace {}", routes.trim()));
}

fn change_uplink(rig: &mut Rig) {
    let routes = rig
        .run("m-1", &["ip", "route", "show", "default"])
        .expect("routes");
    run(rig, "ip link set eth0 down");
    run(rig, "ip link set eth0 up");
    run(rig, &format!("ip route replace {}", routes.trim()));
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
fn start_in_vain(rig: &mut Rig) {
    node_control::kill(&rig.lab, "m-1", false).expect("the member exits");
    let node = rig.lab.node("m-1").expect("node").clone();
    let (program, right) = (
        node.program.display().to_string(),
        node.configuration.display().to_string(),
    );
    let text = std::fs::read_to_string(&right).expect("configuration");
    let wrong = format!("{right}.wrong");
    std::fs::write(&wrong, text.replace("- eth0", "- eth9")).expect("a file");
    let without = [
        "setpriv",
        "--bounding-set",
        "-net_admin",
        "--inh-caps",
        "-net_admin",
    ];
    let starts: [(&[&str], &str); 3] = [(&[], &wrong), (&[], "/nowhere.yaml"), (&without, &right)];
    for (before, file) in starts {
        let started = [before, &[&program, "run", "--config", file]].concat();
        rig.run("m-1", &started)
            .expect_err("the member must fail to start");
        restart_firewall(rig);
    }
    std::fs::remove_file(&wrong).expect("the temporary configuration is removed");
    rig.heal("m-1").expect("registered");
}

fn go_through(rig: &mut Rig, events: &[(&str, Event)]) {
    for (what, event) in events {
        let watch = rig.watch().expect("capture");
        let (sent, answered) = ping_through(rig, *event);
        let audit = watch.finish().expect("capture");
        println!(
            "{what}: {sent} pings, {} lost, {} unencrypted",
            sent - answered,
            audit.clear_protected
        );
        assert!(sent >= 1_000, "{what}");
        assert_eq!(audit.clear_protected, 0, "{what}: {audit:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn nothing_goes_in_clear_while_others_change_firewall_and_network_of_a_member() {
    let mut rig = Rig::up(&example("quickstart.yaml"), "surroundings", Some(2)).expect("lab");
    let events: [(&str, Event); 7] = [
        ("rules reloaded", reload_rules),
        ("firewall restarted", restart_firewall),
        ("netplan applied", apply_netplan),
        ("address renewed", renew_address),
        ("uplink changed", change_uplink),
        ("member restarted", restart_member),
        ("member failed to start", start_in_vain),
    ];
    go_through(&mut rig, &events);
    assert_eq!(
        rig.ping_all().expect("ping"),
        (2, 2),
        "connectivity must recover"
    );

    // Repeat the restarts while the member has no keys.
    rig.kill_key_servers().expect("kill");
    rig.kill("m-1").expect("kill");
    rig.start_until("m-1", "the member to be closed", |status| {
        status["guard"]["installed"] == true && status["guard"]["closed"] == true
    })
    .expect("closed");
    go_through(&mut rig, &events[1..2]);
    let restart: Event = |rig| {
        node_control::kill(&rig.lab, "m-1", false).expect("the member exits");
        restart_firewall(rig);
        rig.start("m-1").expect("started");
    };
    go_through(&mut rig, &[("member without keys restarted", restart)]);
}
