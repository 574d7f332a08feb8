//! Tests registration from a configured `localInterface`.

use test_support::wait_until;

use super::namespace::Member;
use super::{CONFIG, set_up};

#[test]
#[ignore = "needs root"]
fn registers_from_local_interface_once_it_has_an_address() {
    let (namespace, _) = set_up("gvt-local");
    let inside = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        assert!(namespace.succeeds(&words), "{words:?}");
    };
    inside("ip link add wan0 type veth peer name wan1");
    inside("ip link set wan0 up");
    let back = ["ip", "route", "add", "10.98.0.1/32", "via", "10.99.0.2"];
    let added = namespace.neighbour_command(&back).status();
    assert!(added.expect("ip").success());
    let config =
        CONFIG.replace("interfaces: [eth0]", "interfaces: [eth0, wan0]\nlocalInterface: wan0");
    let member = Member::new("gvt-local", &config);
    let _process = member.start(&namespace);
    wait_until("the member to report the missing address", || {
        let missing = "localInterface: `wan0` has no address of the same IP version as 10.99.0.1";
        member.status(&namespace).contains(missing)
    });
    inside("ip address add 10.98.0.1/32 dev wan0");
    // The route to the key server uses `eth0`, so the kernel would otherwise select that
    // interface's address.
    assert_eq!(namespace.receive_at_neighbour().to_string(), "10.98.0.1");
}
