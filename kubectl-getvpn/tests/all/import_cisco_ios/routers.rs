//! Tests of `--keep-routers`: the generated GDOI groups and the routers' migration commands.

use kubectl_getvpn::import::cisco_ios::{self, ImportOutput, IosConfigFile, Router, Severity};

use super::semantics::key_server_config;
use super::support::{
    CASES, assert_valid, first_group_policy, fixtures_directory, import_for_routers, load,
    read_sample,
};

const PERMIT_ALL_SITES: &str =
    "access-list 101 permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255\n";
const MEMBER_CONFIG: &str = "hostname R\ncrypto gdoi group MINE\n identity number 7\n server address ipv4 10.0.0.1\n\
    crypto map M 10 gdoi\n set group MINE\ninterface Gi0/0\n ip address 10.1.0.1 255.255.255.0\n crypto map M\n";

fn import_samples(names: &[&str]) -> Option<(ImportOutput, Vec<Router>)> {
    let texts: Vec<String> = names.iter().map(|name| read_sample(name)).collect();
    let files = names.iter().copied().zip(texts.iter().map(String::as_str));
    import_for_routers(&files.collect::<Vec<_>>(), &["10.1.0.1"]).ok()
}

fn import_pair(key_server: &str, member: &str) -> (ImportOutput, Vec<Router>) {
    import_for_routers(&[("ks", key_server), ("gm", member)], &[]).expect("a result")
}

fn has_note(import: &ImportOutput, severity: Severity, fragment: &str) -> bool {
    let mut notes = import.notes.iter();
    notes.any(|note| note.severity == severity && note.message.contains(fragment))
}

#[test]
fn every_key_server_sample_yields_valid_gdoi_groups() {
    for names in CASES {
        let Some((import, routers)) = import_samples(names) else {
            // Only the samples without a key server may fail to import.
            assert!(matches!(names, ["12-member-many.cfg" | "15-inverted-lists.cfg"]));
            continue;
        };
        // `09-migration.cfg` has a member whose group is not in the input, so skip operator
        // validation for it.
        let check = if names == ["09-migration.cfg"] { load } else { assert_valid };
        let policy = first_group_policy(&check(&import));
        assert!(policy.registration.gdoi.is_some(), "{names:?}");
        assert_eq!(policy.validate(), Ok(()));
        let commands = routers.iter().flat_map(|it| [&it.migrate, &it.rollback]);
        let mut all = import.to_yaml();
        commands.for_each(|it| all.push_str(&it.render(None)));
        for secret in ["n0tInTheResult", "s3cr3t", "key cisco"] {
            assert!(!all.contains(secret), "{names:?}: {all}");
        }
    }
}

/// Set `UPDATE_EXPECTED` to regenerate the golden files, then review the diff.
#[test]
fn resources_and_router_scripts_match_golden_files() {
    let names = ["01-key-server-unicast.cfg", "03-member-fail-close.cfg"];
    let (import, routers) = import_samples(&names).expect("a result");
    let mut files = vec![("groups.yaml".to_owned(), import.to_yaml())];
    for router in routers {
        for (ending, commands) in [("cfg", router.migrate), ("back.cfg", router.rollback)] {
            let name = format!("{}.{ending}", router.name);
            files.push((name, commands.render(None).to_string()));
        }
    }
    assert_eq!(files.len(), 5);
    for (name, text) in files {
        let path = fixtures_directory().join("expected/routers").join(name);
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            std::fs::write(&path, &text).expect("the file can be written");
        }
        let expected = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(text == expected, "{}: is now\n{text}", path.display());
    }
}

#[test]
fn rollback_script_undoes_migration_script() {
    let server = read_sample("01-key-server-unicast.cfg");
    let member = read_sample("03-member-fail-close.cfg");
    let member = member.replace("10.0.6.2\n", "10.0.6.2\n client rekey hash sha\n");
    let (_, routers) = import_pair(&server, &member);
    let migrate = routers[0].migrate.render(None);
    let rollback = routers[0].rollback.render(None);
    // Use the importer to apply the scripts, since it interprets commands as a router does.
    let after = |commands: &str| {
        let text = format!("{member}{commands}");
        let sources =
            [("ks", &server), ("gm", &text)].map(|(name, text)| IosConfigFile { name, text });
        let commands = import_pair(&server, &text).1[0].migrate.render(None).to_string();
        (load(&cisco_ios::convert(&sources)).members, commands)
    };
    assert!(migrate.contains(" no client rekey hash sha\n"), "{}", *migrate);
    assert_ne!(after(&migrate), after(""));
    assert_eq!(after(&format!("{}{}", *migrate, *rollback)), after(""));
}

#[test]
fn a_router_gets_a_key_for_the_address_that_it_registers_from() {
    let loopback = "interface Loopback0\n ip address 10.9.0.1 255.255.255.255\n ip address 10.9.0.2 255.255.255.255 secondary\n";
    for (extra_config, expected) in [
        ("", &["10.1.0.1"][..]),
        ("crypto map M local-address Lo0\n", &["10.9.0.1"]),
        ("crypto gdoi group MINE\n client registration interface Loopback0\n", &["10.9.0.1"]),
        (
            "interface Gi0/1\n ip address 10.2.0.1 255.255.255.0\n crypto map M\n",
            &["10.1.0.1", "10.2.0.1"],
        ),
        ("interface Gi0/0\n ip address dhcp\n", &[]),
    ] {
        let (import, routers) = import_pair(
            &key_server_config(PERMIT_ALL_SITES),
            &format!("{MEMBER_CONFIG}{loopback}{extra_config}"),
        );
        let found = routers[0].addresses.iter().map(ToString::to_string);
        assert_eq!(found.collect::<Vec<_>>(), expected, "{extra_config}");
        let warned = has_note(&import, Severity::Lost, "no fixed address");
        assert_eq!(warned, expected.is_empty(), "{extra_config}");
    }
}

#[test]
fn peers_with_host_keys_are_routers_unless_they_are_key_servers() {
    let keys = "crypto isakmp key address address 10.1.0.1\ncrypto isakmp key 6 x address 10.2.0.1 255.255.255.255 no-xauth\n\
        crypto isakmp key x address 10.3.0.0 255.255.0.0\ncrypto isakmp key x address 0.0.0.0\ncrypto isakmp key x address 10.0.0.2\n";
    let text = format!(
        "{keys}{}  redundancy\n   peer address ipv4 10.0.0.2\n",
        key_server_config(PERMIT_ALL_SITES)
    );
    let names: Vec<_> = import_pair(&text, MEMBER_CONFIG).1.into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["r", "router-10-2-0-1"]);
}

#[test]
fn migration_script_depends_on_existing_configuration() {
    let policy =
        "crypto isakmp policy 848\n encr aes 256\n hash sha256\n authentication pre-share\n";
    let strong = format!("{policy} group 19\n");
    let numbered = "crypto isakmp policy 848\n";
    for (extra_config, fragment, expected) in [
        ("", "crypto map M gdoi fail-close\n match address", true),
        ("crypto map M gdoi fail-close\n", " activate\n", true),
        ("crypto map M gdoi fail-close\n activate\n", " activate\n", false),
        ("", numbered, true),
        (policy, "crypto isakmp policy 849\n", true),
        (&strong, "crypto isakmp policy", false),
        ("", "isakmp identity address\n", false),
        ("crypto isakmp identity dn\n", "isakmp identity address\n", true),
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
        let (_, routers) = import_pair(
            &key_server_config(PERMIT_ALL_SITES),
            &format!("{MEMBER_CONFIG}{extra_config}"),
        );
        let migrate = routers[0].migrate.render(Some("k"));
        assert_eq!(migrate.contains(fragment), expected, "{extra_config}{}", *migrate);
    }
}

#[test]
fn import_fails_instead_of_weakening_protection() {
    let sites = (0..120)
        .map(|site| format!("access-list 101 permit ip 10.{}.0.0 0.0.255.255 any\n", 2 * site));
    let server =
        |extra_config: &str| format!("{}{extra_config}", key_server_config(PERMIT_ALL_SITES));
    for (text, fragment) in [
        (key_server_config(&sites.collect::<String>()), "needs 120 security associations"),
        (server("  sa ipsec 2\n   match address ipv4 GONE\n"), "no access list `GONE`"),
        (key_server_config("access-list 101 deny ip any any\n"), "encrypts nothing"),
        (
            server("  authorization identity BRANCHES\n"),
            "every member with a pre-shared key could join",
        ),
        (
            server("  authorization address ipv4 GONE\n"),
            "every member with a pre-shared key could join",
        ),
        (server("  address ipv4 192.0.2.11\n"), "is an old key server"),
        (MEMBER_CONFIG.to_owned(), "contains no key server"),
    ] {
        let blockers = import_for_routers(&[("x", &text)], &[]).expect_err(fragment);
        assert!(blockers[0].message.contains(fragment), "{blockers:#?}");
    }
    let twice = [("ks", &*server("")), ("a", MEMBER_CONFIG), ("b", MEMBER_CONFIG)];
    let blockers = import_for_routers(&twice, &[]).expect_err("two routers share an address");
    assert!(blockers[0].message.contains("another router"));
}

#[test]
fn identity_authorization_becomes_address_authorization() {
    let text =
        format!("{}  authorization identity BRANCHES\n", key_server_config(PERMIT_ALL_SITES));
    let policy = first_group_policy(&assert_valid(&import_pair(&text, MEMBER_CONFIG).0));
    let addresses = policy.authorization.addresses.iter().map(ToString::to_string);
    assert_eq!(addresses.collect::<Vec<_>>(), ["10.1.0.1/32"]);
}

#[test]
fn exemption_in_one_group_does_not_bypass_another_group() {
    let server = format!(
        "{}crypto gdoi group H\n identity number 8\n server local\n  sa ipsec 1\n   match address ipv4 102\naccess-list 102 permit gre any any\n",
        key_server_config(&format!(
            "access-list 101 deny gre any any\naccess-list 101 deny ospf any any\n{PERMIT_ALL_SITES}"
        ))
    );
    let member = format!(
        "{MEMBER_CONFIG}crypto gdoi group H\n identity number 8\ncrypto map M 20 gdoi\n set group H\n"
    );
    let (import, routers) = import_pair(&server, &member);
    assert_eq!(assert_valid(&import).members[0].spec.bypass.len(), 1);
    assert!(has_note(&import, Severity::Lost, "another group encrypts part of this traffic"));
    let migrate = routers[0].migrate.render(None);
    let (fail_close, _) = migrate.split_once(" activate").expect("fail-close");
    assert!(fail_close.contains("deny ospf") && !fail_close.contains("deny gre"));
}

#[test]
fn lead_time_fits_short_lifetime_without_prestaged_keys() {
    let text = format!(
        "crypto ipsec profile P\n set security-association lifetime seconds 120\n{}   profile P\n",
        key_server_config(PERMIT_ALL_SITES)
    );
    let policy = first_group_policy(&assert_valid(&import_pair(&text, MEMBER_CONFIG).0));
    assert_eq!(policy.rekey.lead_time_seconds, 50);
}
