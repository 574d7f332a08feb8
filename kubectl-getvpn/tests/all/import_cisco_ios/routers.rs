//! Tests of `--keep-routers`: the generated GDOI groups and the routers' migration commands.

use kubectl_getvpn::import::cisco_ios::{self, Import, Router, Source, Weight};

use super::semantics::key_server;
use super::support::{CASES, accepted, directory, for_routers, load, policy_of, read};

const ALL: &str = "access-list 101 permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255\n";
const MEMBER: &str = "hostname R\ncrypto gdoi group MINE\n identity number 7\n server address ipv4 10.0.0.1\n\
    crypto map M 10 gdoi\n set group MINE\ninterface Gi0/0\n ip address 10.1.0.1 255.255.255.0\n crypto map M\n";

fn samples(names: &[&str]) -> Option<(Import, Vec<Router>)> {
    let texts: Vec<String> = names.iter().map(|name| read(name)).collect();
    let files = names.iter().copied().zip(texts.iter().map(String::as_str));
    for_routers(&Vec::from_iter(files), &["10.1.0.1"]).ok()
}

fn moved(key_server: &str, member: &str) -> (Import, Vec<Router>) {
    for_routers(&[("ks", key_server), ("gm", member)], &[]).expect("a result")
}

fn says(import: &Import, weight: Weight, words: &str) -> bool {
    let mut notes = import.notes.iter();
    notes.any(|note| note.weight == weight && note.message.contains(words))
}

#[test]
fn every_key_server_becomes_groups_that_admit_routers_and_that_the_validator_accepts() {
    for names in CASES {
        let Some((import, routers)) = samples(names) else {
            // Only the samples without a key server may fail to import.
            assert!(matches!(
                names,
                ["12-member-many.cfg" | "15-inverted-lists.cfg"]
            ));
            continue;
        };
        // `09-migration.cfg` has a member whose group is not in the input, so skip operator
        // validation for it.
        let check = if names == ["09-migration.cfg"] {
            load
        } else {
            accepted
        };
        let policy = policy_of(&check(&import));
        assert!(policy.registration.gdoi.is_some(), "{names:?}");
        assert_eq!(policy.validate(), Ok(()));
        let commands = routers.iter().flat_map(|it| [&it.over, &it.back]);
        let mut all = import.yaml();
        commands.for_each(|it| all.push_str(&it.text(None)));
        for secret in ["n0tInTheResult", "s3cr3t", "key cisco"] {
            assert!(!all.contains(secret), "{names:?}: {all}");
        }
    }
}

/// Set `UPDATE_EXPECTED` to regenerate the golden files, then review the diff.
#[test]
fn a_key_server_and_its_member_become_the_resources_and_commands_that_were_reviewed() {
    let names = ["01-key-server-unicast.cfg", "03-member-fail-close.cfg"];
    let (import, routers) = samples(&names).expect("a result");
    let mut files = vec![("groups.yaml".to_owned(), import.yaml())];
    for router in routers {
        for (ending, commands) in [("cfg", router.over), ("back.cfg", router.back)] {
            let name = format!("{}.{ending}", router.name);
            files.push((name, commands.text(None).to_string()));
        }
    }
    assert_eq!(files.len(), 5);
    for (name, text) in files {
        let path = directory().join("expected/routers").join(name);
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            std::fs::write(&path, &text).expect("the file can be written");
        }
        let expected = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(text == expected, "{}: is now\n{text}", path.display());
    }
}

#[test]
fn the_way_back_undoes_the_way_over() {
    let (server, member) = (
        read("01-key-server-unicast.cfg"),
        read("03-member-fail-close.cfg"),
    );
    let member = member.replace("10.0.6.2\n", "10.0.6.2\n client rekey hash sha\n");
    let (_, routers) = moved(&server, &member);
    let (over, back) = (routers[0].over.text(None), routers[0].back.text(None));
    // Use the importer to apply the scripts, since it interprets commands as a router does.
    let after = |commands: &str| {
        let text = format!("{member}{commands}");
        let sources = [("ks", &server), ("gm", &text)].map(|(name, text)| Source { name, text });
        let commands = moved(&server, &text).1[0].over.text(None).to_string();
        (load(&cisco_ios::convert(&sources)).members, commands)
    };
    assert!(over.contains(" no client rekey hash sha\n"), "{}", *over);
    assert_ne!(after(&over), after(""));
    assert_eq!(after(&format!("{}{}", *over, *back)), after(""));
}

#[test]
fn a_router_gets_a_key_for_the_address_that_it_registers_from() {
    let loopback = "interface Loopback0\n ip address 10.9.0.1 255.255.255.255\n ip address 10.9.0.2 255.255.255.255 secondary\n";
    for (more, expected) in [
        ("", &["10.1.0.1"][..]),
        ("crypto map M local-address Lo0\n", &["10.9.0.1"]),
        (
            "crypto gdoi group MINE\n client registration interface Loopback0\n",
            &["10.9.0.1"],
        ),
        (
            "interface Gi0/1\n ip address 10.2.0.1 255.255.255.0\n crypto map M\n",
            &["10.1.0.1", "10.2.0.1"],
        ),
        ("interface Gi0/0\n ip address dhcp\n", &[]),
    ] {
        let (import, routers) = moved(&key_server(ALL), &format!("{MEMBER}{loopback}{more}"));
        let found = routers[0].addresses.iter().map(ToString::to_string);
        assert_eq!(Vec::from_iter(found), expected, "{more}");
        let warned = says(&import, Weight::Lost, "no fixed address");
        assert_eq!(warned, expected.is_empty(), "{more}");
    }
}

#[test]
fn peers_with_a_key_of_their_own_are_routers_unless_they_are_key_servers() {
    let keys = "crypto isakmp key address address 10.1.0.1\ncrypto isakmp key 6 x address 10.2.0.1 255.255.255.255 no-xauth\n\
        crypto isakmp key x address 10.3.0.0 255.255.0.0\ncrypto isakmp key x address 0.0.0.0\ncrypto isakmp key x address 10.0.0.2\n";
    let text = format!(
        "{keys}{}  redundancy\n   peer address ipv4 10.0.0.2\n",
        key_server(ALL)
    );
    let names = Vec::from_iter(moved(&text, MEMBER).1.into_iter().map(|it| it.name));
    assert_eq!(names, ["r", "router-10-2-0-1"]);
}

#[test]
fn what_a_router_has_decides_what_it_is_told() {
    let policy =
        "crypto isakmp policy 848\n encr aes 256\n hash sha256\n authentication pre-share\n";
    let strong = format!("{policy} group 19\n");
    let numbered = "crypto isakmp policy 848\n";
    for (more, words, told) in [
        ("", "crypto map M gdoi fail-close\n match address", true),
        ("crypto map M gdoi fail-close\n", " activate\n", true),
        (
            "crypto map M gdoi fail-close\n activate\n",
            " activate\n",
            false,
        ),
        ("", numbered, true),
        (policy, "crypto isakmp policy 849\n", true),
        (&strong, "crypto isakmp policy", false),
        ("", "isakmp identity address\n", false),
        (
            "crypto isakmp identity dn\n",
            "isakmp identity address\n",
            true,
        ),
        (
            "interface Gi0/0\n vrf forwarding WAN\n",
            "vrf WAN\n pre-shared-key address 192.0.2.10 key k\n",
            true,
        ),
        (
            "ip access-list extended GETVPN-FAIL-CLOSE\n permit ip any any\n",
            " match address GETVPN-FAIL-CLOSE-2\n",
            true,
        ),
    ] {
        let (_, routers) = moved(&key_server(ALL), &format!("{MEMBER}{more}"));
        let over = routers[0].over.text(Some("k"));
        assert_eq!(over.contains(words), told, "{more}{}", *over);
    }
}

#[test]
fn there_is_no_result_that_would_protect_less() {
    let sites = (0..120).map(|site| {
        format!(
            "access-list 101 permit ip 10.{}.0.0 0.0.255.255 any\n",
            2 * site
        )
    });
    let server = |more: &str| format!("{}{more}", key_server(ALL));
    for (text, words) in [
        (
            key_server(&String::from_iter(sites)),
            "needs 120 security associations",
        ),
        (
            server("  sa ipsec 2\n   match address ipv4 GONE\n"),
            "no access list `GONE`",
        ),
        (
            key_server("access-list 101 deny ip any any\n"),
            "encrypts nothing",
        ),
        (
            server("  authorization identity BRANCHES\n"),
            "every member with a pre-shared key could join",
        ),
        (
            server("  authorization address ipv4 GONE\n"),
            "every member with a pre-shared key could join",
        ),
        (
            server("  address ipv4 192.0.2.11\n"),
            "is an old key server",
        ),
        (MEMBER.to_owned(), "contains no key server"),
    ] {
        let obstacles = for_routers(&[("x", &text)], &[]).expect_err(words);
        assert!(obstacles[0].message.contains(words), "{obstacles:#?}");
    }
    let twice = [("ks", &*server("")), ("a", MEMBER), ("b", MEMBER)];
    let obstacles = for_routers(&twice, &[]).expect_err("two routers share an address");
    assert!(obstacles[0].message.contains("another router"));
}

#[test]
fn authorization_by_name_becomes_one_by_the_addresses_of_the_routers() {
    let text = format!("{}  authorization identity BRANCHES\n", key_server(ALL));
    let policy = policy_of(&accepted(&moved(&text, MEMBER).0));
    let addresses = policy
        .authorization
        .addresses
        .iter()
        .map(ToString::to_string);
    assert_eq!(Vec::from_iter(addresses), ["10.1.0.1/32"]);
}

#[test]
fn an_exemption_of_one_group_takes_nothing_from_another_one() {
    let server = format!(
        "{}crypto gdoi group H\n identity number 8\n server local\n  sa ipsec 1\n   match address ipv4 102\naccess-list 102 permit gre any any\n",
        key_server(&format!(
            "access-list 101 deny gre any any\naccess-list 101 deny ospf any any\n{ALL}"
        ))
    );
    let member = format!(
        "{MEMBER}crypto gdoi group H\n identity number 8\ncrypto map M 20 gdoi\n set group H\n"
    );
    let (import, routers) = moved(&server, &member);
    assert_eq!(accepted(&import).members[0].spec.bypass.len(), 1);
    assert!(says(
        &import,
        Weight::Lost,
        "another group encrypts part of this traffic"
    ));
    let over = routers[0].over.text(None);
    let (fail_close, _) = over.split_once(" activate").expect("fail-close");
    assert!(fail_close.contains("deny ospf") && !fail_close.contains("deny gre"));
}

#[test]
fn short_lifetimes_leave_room_for_a_rekey_without_keys_in_advance() {
    let text = format!(
        "crypto ipsec profile P\n set security-association lifetime seconds 120\n{}   profile P\n",
        key_server(ALL)
    );
    let policy = policy_of(&accepted(&moved(&text, MEMBER).0));
    assert_eq!(policy.rekey.lead_time_seconds, 50);
}
