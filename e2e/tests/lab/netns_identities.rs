//! Tests member identities and authentication methods with real processes.

use std::time::Duration;

use e2e::rig::resources::read_example;
use e2e::rig::{Rig, example_path};
use testbed::state::Node;

use crate::support::pki::{KeyType, TestCa};

const TIMEOUT: Duration = Duration::from_secs(120);

// GET VPN rows 45, 221
#[test]
#[ignore = "needs root"]
fn members_join_and_are_listed_by_distinguished_name() {
    let text = read_example("certificates.yaml").replacen(
        "  identity: Hostname\n",
        "  identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: [\"CN=m-*,O=getvpn lab\"] }\n",
        1,
    );
    let rig = Rig::up_from_yaml(&text, "subjects", Some(2)).expect("lab");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    // The queried key server may lag behind the key server that handled a registration, so poll.
    let rows = Rig::wait_for("both members to be listed", TIMEOUT, || {
        let rows = rig.member_rows()?;
        Ok((rows.len() == 2).then_some(rows))
    })
    .expect("rows");
    for node in rig.members() {
        let identity = format!("DistinguishedName:CN={},O=getvpn lab", node.name);
        let listed = rows.iter().any(|row| row.identity == identity);
        assert!(listed, "{identity} is not among {rows:?}");
    }
}

/// Asserts that a member of the group `own` is rejected by the key servers of the group `other`,
/// which use a different authentication method. Then restores the member.
///
/// Each group is given as `(name, group ID)`.
fn assert_rejected_by_other_group(rig: &mut Rig, own: (&str, &str), other: (&str, &str)) {
    let key_servers = |group: &str| -> Vec<String> {
        let all = rig.lab.key_servers();
        all.filter(|node| node.groups.iter().any(|name| name == group))
            .map(|node| node.addresses.ipv4.to_string())
            .collect()
    };
    let own_servers = key_servers(own.0);
    let other_servers = key_servers(other.0);
    let node = rig.members().into_iter().find(|node| node.groups == [own.0]).expect("a member");
    let original = std::fs::read_to_string(&node.configuration).expect("configuration");
    let mut modified = original.replace(own.1, other.1);
    for (own, other) in own_servers.iter().zip(&other_servers) {
        modified = modified.replace(&format!("{own}:"), &format!("{other}:"));
    }
    assert_ne!(modified, original);
    std::fs::write(&node.configuration, modified).expect("written");
    rig.kill(&node.name).expect("kill");
    rig.start_until(&node.name, "the rejection", |status| {
        let group = &status["groups"][0];
        group["reason"] == "AuthenticationFailed" && group["registered"] == false
    })
    .expect("refused");
    std::fs::write(&node.configuration, original).expect("written");
    rig.kill(&node.name).expect("kill");
    rig.heal(&node.name).expect("its own key servers register it");
}

// GET VPN row 22
#[test]
#[ignore = "needs root"]
fn psk_and_certificate_groups_accept_only_their_own_method() {
    let text =
        format!("{}---\n{}", read_example("quickstart.yaml"), read_example("certificates.yaml"));
    let mut rig =
        Rig::up_from_yaml(&text, "methods", Some(2)).expect("both groups' members joined");
    let by_key = ("branch", "1234");
    let by_certificate = ("campus", "3001");
    assert_rejected_by_other_group(&mut rig, by_key, by_certificate);
    assert_rejected_by_other_group(&mut rig, by_certificate, by_key);
}

/// Replaces the certificate of `node` with a new certificate that expires after `seconds`.
fn renew_certificate(node: &Node, ca: &TestCa, seconds: u64) {
    let directory = node.configuration.parent().expect("a directory");
    let name = node.identity.trim_start_matches("FQDN:");
    let issued = ca.issue_with_lifetime(name, KeyType::EcdsaP256, Duration::from_secs(seconds));
    std::fs::write(directory.join("ike.key"), issued.key_pem()).expect("written");
    std::fs::write(directory.join("ike.pem"), issued.pem()).expect("written");
}

#[test]
#[ignore = "needs root"]
fn membership_ends_on_certificate_expiry_and_resumes_on_renewal() {
    let rig = Rig::up(&example_path("certificates.yaml"), "ends", Some(3)).expect("lab");
    let ca = TestCa::new();
    for node in &rig.lab.nodes {
        let directory = node.configuration.parent().expect("a directory");
        let trust = directory.join("ike-ca.pem");
        let ca_bundle = std::fs::read_to_string(&trust).expect("the CA bundle");
        std::fs::write(&trust, format!("{ca_bundle}{}", ca.pem())).expect("written");
    }
    let registration_id = |name: &str| -> String {
        let rows = rig.member_rows().expect("rows");
        let prefix = format!("FQDN:{name}.");
        let mut rows = rows.into_iter();
        rows.find(|row| row.identity.starts_with(&prefix))
            .map(|row| row.registration_id)
            .unwrap_or_default()
    };
    let renew_and_wait = |name: &str, seconds: u64| {
        let before = registration_id(name);
        renew_certificate(rig.lab.node(name).expect("a node"), &ca, seconds);
        Rig::wait_for("another registration", TIMEOUT, || {
            let now = registration_id(name);
            Ok((!now.is_empty() && now != before).then_some(()))
        })
        .expect("the member registers with the new certificate");
    };
    renew_and_wait("m-1", 20);
    renew_and_wait("m-2", 20);
    renew_and_wait("m-2", 3_600);
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
    let expired = Rig::wait_for("the certificate to expire", TIMEOUT, || {
        let status = rig.member_status("m-1")?;
        Ok((status["ready"] == false).then_some(status))
    });
    let group = &expired.expect("m-1 is no longer ready")["groups"][0];
    assert_eq!(group["registered"], false, "{group}");
    assert_eq!(rig.member_status("m-2").expect("status")["ready"], true);
    assert_eq!(rig.member_rows().expect("rows").len(), 2);
    renew_and_wait("m-1", 3_600);
    Rig::wait_for("all members to reach each other", TIMEOUT, || {
        Ok((rig.ping_all()? == (6, 6)).then_some(()))
    })
    .expect("m-1 rejoins");
}

#[test]
#[ignore = "needs root"]
fn member_follows_a_key_server_name_to_its_new_address() {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    let mut rig = Rig::up(&example_path("quickstart.yaml"), "server-name", Some(2)).expect("lab");
    rig.kill("m-1").expect("kill");
    let server = rig.lab.node("ks-0").expect("a key server").addresses.ipv4;
    let directory = tempfile::tempdir().expect("a directory");
    let [hosts, wrapper] = ["hosts", "member"].map(|name| directory.path().join(name));
    let member = rig.lab.node_mut("m-1").expect("a member");
    // `ip netns exec` gives the member its own mount namespace.
    let script = format!(
        "#!/bin/sh -e\nmount --bind '{}' /etc/hosts\nexec '{}' \"$@\"\n",
        hosts.display(),
        member.program.display()
    );
    fs::write(&wrapper, script).expect("written");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("executable");
    member.program = wrapper;
    let text = fs::read_to_string(&member.configuration).expect("configuration");
    let mut config: serde_json::Value = serde_saphyr::from_str(&text).expect("YAML");
    config["groups"][0]["keyServers"] = serde_json::json!([]);
    config["groups"][0]["keyServerNames"] = ["ks.test:848"].into();
    fs::write(&member.configuration, config.to_string()).expect("written");

    fs::write(&hosts, "192.0.2.9 ks.test\n").expect("written");
    rig.start_until("m-1", "the first address", |status| status.to_string().contains("192.0.2.9"))
        .expect("resolved");
    fs::write(&hosts, format!("{server} ks.test\n")).expect("written");
    rig.heal("m-1").expect("registered");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
}
