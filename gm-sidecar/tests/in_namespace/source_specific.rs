//! Tests source-specific multicast for rekeys: the member's IGMP and MLD reports, and the filtering
//! of other senders.

use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Stdio};

use gm_sidecar_member::ike::{IkeSockets, RekeyMulticastGroup};
use test_support::wait_until;

use super::namespace::{ChildGuard, Namespace};
use super::{TIMEOUT, set_up};

/// Test case: multicast group, key server address, another sender's address, and the tshark fields
/// for a membership report's record type, group and sources.
type FamilyCase = (&'static str, &'static str, &'static str, [&'static str; 3]);

const FAMILIES: [FamilyCase; 2] = [
    ("239.192.0.1", "10.99.0.1", "10.99.0.3", ["igmp.record_type", "igmp.maddr", "igmp.saddr"]),
    (
        "ff0e::47",
        "fd99::1",
        "fd99::3",
        [
            "icmpv6.mldr.mar.record_type",
            "icmpv6.mldr.mar.multicast_address",
            "icmpv6.mldr.mar.source_address",
        ],
    ),
];

/// ALLOW_NEW_SOURCES (RFC 3376 §4.2.12, RFC 3810 §5.2.12).
const ALLOW_NEW_SOURCES: &str = "5";

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

// GET VPN rows 18, 98
#[test]
#[ignore = "needs root and tshark"]
fn joins_source_specific_group_and_ignores_other_senders() {
    let (namespace, _) = set_up("gvt-source");
    assert!(namespace.succeeds(&split("ip address add fd99::2/64 dev eth0 nodad")));
    for words in [
        "ip address add 10.99.0.3/24 dev eth0",
        "ip address add fd99::1/64 dev eth0 nodad",
        "ip address add fd99::3/64 dev eth0 nodad",
    ] {
        let added = namespace.neighbour_command(&split(words)).status();
        assert!(added.expect("ip").success(), "{words}");
    }
    for family in FAMILIES {
        let (group, key_server, other, fields) = family;
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        let _capture = capture(&namespace, &file);
        let rekey_group = RekeyMulticastGroup {
            address: SocketAddr::new(address(group), 848),
            sources: [address(key_server)].into(),
        };
        let has_joined = || {
            let mut command = Command::new("tshark");
            command.args(["-n", "-T", "fields", "-r"]).arg(file.path());
            fields.iter().for_each(|field| {
                command.args(["-e", field]);
            });
            let output = command.stderr(Stdio::null()).output().expect("tshark");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            text.lines().any(|line| has_source_specific_join(line, group, key_server))
        };
        let first_source = namespace.run_inside(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(async {
                let servers = [SocketAddr::new(address(key_server), 848)];
                let mut sockets = IkeSockets::bind(848, 0x47, &servers).expect("sockets");
                let interface = nix::net::if_::if_nametoindex("eth0").expect("an interface");
                sockets.set_rekey_multicast_groups(&[rekey_group], &[interface]);
                wait_until("the source-specific join", has_joined);
                for source in [other, key_server] {
                    namespace.send_from_neighbour(address(source), address(group));
                }
                let first = tokio::time::timeout(TIMEOUT, sockets.receive()).await;
                first.expect("a datagram").remote.ip()
            })
        });
        assert_eq!(first_source, address(key_server), "{other} sent first");
    }
}

/// Returns whether a membership report joins `group` for `source` only. The report may have other
/// records, because the kernel batches them.
fn has_source_specific_join(report: &str, group: &str, source: &str) -> bool {
    let fields: Vec<Vec<&str>> =
        report.split('\t').map(|field| field.split(',').collect()).collect();
    let [kinds, groups, sources] = fields.as_slice() else {
        return false;
    };
    let mut records = kinds.iter().zip(groups);
    records.any(|record| record == (&ALLOW_NEW_SOURCES, &group)) && *sources == [source]
}

fn split(words: &str) -> Vec<&str> {
    words.split(' ').collect()
}

/// Starts capturing `eth0` into `file` and waits until tcpdump is listening.
fn capture(namespace: &Namespace, file: &tempfile::NamedTempFile) -> ChildGuard {
    let mut command = namespace.command("tcpdump");
    command.args(split("-Z root -i eth0 -n -U --immediate-mode -w"));
    command.arg(file.path()).stderr(Stdio::piped());
    let mut running = ChildGuard::new(command.spawn().expect("tcpdump"));
    let stderr = BufReader::new(running.stderr.take().expect("piped"));
    let mut lines = stderr.lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("listening on")));
    running
}
