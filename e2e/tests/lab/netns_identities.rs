//! Tests member identities and authentication methods with real processes.

use std::time::Duration;

use e2e::rig::resources::text_of;
use e2e::rig::{Rig, example};
use testbed::state::Node;

use crate::support::pki::{Authority, Kind};

const LIMIT: Duration = Duration::from_secs(120);

// GET VPN rows 45, 221
#[test]
#[ignore = "needs root"]
fn members_that_name_themselves_by_subject_join_and_are_listed_by_it() {
    let text = text_of("certificates.yaml").replacen(
        "  identity: Hostname\n",
        "  identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: [\"CN=m-*,O=getvpn lab\"] }\n",
        1,
    );
    let rig = Rig::up_text(&text, "subjects", Some(2)).expect("lab");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    // The queried key server may lag behind the key server that handled a registration, so poll.
    let rows = Rig::wait_for("both members to be listed", LIMIT, || {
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
fn asks_the_others_in_vain(rig: &mut Rig, own: (&str, &str), other: (&str, &str)) {
    let key_servers = |group: &str| -> Vec<String> {
        let all = rig.lab.key_servers();
        all.filter(|node| node.groups.iter().any(|name| name == group))
            .map(|node| node.addresses.ipv4.to_string())
            .collect()
    };
    let (theirs, others) = (key_servers(own.0), key_servers(other.0));
    let node = rig
        .members()
        .into_iter()
        .find(|node| node.groups == [own.0])
        .expect("a member");
    let right = std::fs::read_to_string(&node.configuration).expect("configuration");
    let mut wrong = right.replace(own.1, other.1);
    for (own, other) in theirs.iter().zip(&others) {
        wrong = wrong.replace(&format!("{own}:"), &format!("{other}:"));
    }
    assert_ne!(wrong, right);
    std::fs::write(&node.configuration, wrong).expect("written");
    rig.kill(&node.name).expect("kill");
    rig.start_until(&node.name, "the rejection", |status| {
        let group = &status["groups"][0];
        group["reason"] == "AuthenticationFailed" && group["registered"] == false
    })
    .expect("refused");
    std::fs::write(&node.configuration, right).expect("written");
    rig.kill(&node.name).expect("kill");
    rig.heal(&node.name)
        .expect("its own key servers register it");
}

// GET VPN row 22
#[test]
#[ignore = "needs root"]
fn a_group_by_pre_shared_key_and_one_by_certificate_admit_by_their_own_method_only() {
    let text = format!(
        "{}---\n{}",
        text_of("quickstart.yaml"),
        text_of("certificates.yaml")
    );
    let mut rig = Rig::up_text(&text, "methods", Some(2)).expect("both groups' members joined");
    let (by_key, by_certificate) = (("branch", "1234"), ("campus", "3001"));
    asks_the_others_in_vain(&mut rig, by_key, by_certificate);
    asks_the_others_in_vain(&mut rig, by_certificate, by_key);
}

/// Replaces the certificate of `node` with a new certificate that expires after `seconds`.
fn renew(node: &Node, authority: &Authority, seconds: u64) {
    let folder = node.configuration.parent().expect("a directory");
    let name = node.identity.trim_start_matches("FQDN:");
    let issued = authority.issue_for(name, Kind::EcdsaP256, Duration::from_secs(seconds));
    std::fs::write(folder.join("ike.key"), issued.key_pem()).expect("written");
    std::fs::write(folder.join("ike.pem"), issued.pem()).expect("written");
}

#[test]
#[ignore = "needs root"]
fn a_membership_ends_with_the_certificate_and_goes_on_with_the_next() {
    let rig = Rig::up(&example("certificates.yaml"), "ends", Some(3)).expect("lab");
    let authority = Authority::new();
    for node in &rig.lab.nodes {
        let folder = node.configuration.parent().expect("a directory");
        let trust = folder.join("ike-ca.pem");
        let own = std::fs::read_to_string(&trust).expect("the CA bundle");
        std::fs::write(&trust, format!("{own}{}", authority.pem())).expect("written");
    }
    let id = |name: &str| -> String {
        let rows = rig.member_rows().expect("rows");
        let prefix = format!("FQDN:{name}.");
        let mut rows = rows.into_iter();
        rows.find(|row| row.identity.starts_with(&prefix))
            .map(|row| row.registration_id)
            .unwrap_or_default()
    };
    let renewed = |name: &str, seconds: u64| {
        let before = id(name);
        renew(rig.lab.node(name).expect("a node"), &authority, seconds);
        Rig::wait_for("another registration", LIMIT, || {
            let now = id(name);
            Ok((!now.is_empty() && now != before).then_some(()))
        })
        .expect("the member registers with the new certificate");
    };
    renewed("m-1", 20);
    renewed("m-2", 20);
    renewed("m-2", 3_600);
    assert_eq!(rig.ping_all().expect("ping"), (6, 6));
    let out = Rig::wait_for("the certificate to expire", LIMIT, || {
        let status = rig.member("m-1")?;
        Ok((status["ready"] == false).then_some(status))
    });
    let group = &out.expect("m-1 is no longer ready")["groups"][0];
    assert_eq!(group["registered"], false, "{group}");
    assert_eq!(rig.member("m-2").expect("status")["ready"], true);
    assert_eq!(rig.member_rows().expect("rows").len(), 2);
    renewed("m-1", 3_600);
    Rig::wait_for("all members to reach each other", LIMIT, || {
        Ok((rig.ping_all()? == (6, 6)).then_some(()))
    })
    .expect("m-1 rejoins");
}
