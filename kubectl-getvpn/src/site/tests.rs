mod fields;

use crds::policy::GroupPolicy;
use testbed::resources::ValidatedManifests;

use super::policy_diff::{describe_changes, describe_exposure};
use super::*;

fn set_key_servers(site: &mut Site, hosts: &[u8]) -> String {
    site.set_key_servers(hosts.iter().map(|it| [192, 0, 2, *it].into()).collect()).expect("valid");
    site.host_names().collect::<Vec<_>>().join(" ")
}

#[test]
fn key_servers_keep_their_names_and_no_name_is_reused() {
    let site = &mut Site::default();
    assert_eq!(set_key_servers(site, &[10, 11, 12]), "ks-0 ks-1 ks-2");
    assert_eq!(set_key_servers(site, &[12, 11]), "ks-2 ks-1");
    assert_eq!(set_key_servers(site, &[12, 21]), "ks-2 ks-1");
    assert_eq!(set_key_servers(site, &[21]), "ks-1");
    assert_eq!(set_key_servers(site, &[10, 21]), "ks-3 ks-1");
}

#[test]
fn site_without_a_version_opens_and_keeps_its_fields() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join(STATE_FILE);
    let text = "keyServers: [192.0.2.10]\ndomain: null\nmemberCa: null\nmembers: {rome: rome.example}\nevicted: {wan: ['FQDN:rome.example']}";
    std::fs::write(&path, text).expect("written");
    let before = read_yaml::<Value>(&path).ok();
    let mut site = Site::load(directory.path()).expect("a site");
    site.save().expect("saved");
    assert_eq!(read_yaml(&path).ok(), before);
    assert_eq!(set_key_servers(&mut site, &[10, 11]), "ks-0 ks-1 rome");
}

/// Each rule is an action and a network.
fn policy(rules: &[&str]) -> GroupPolicy {
    let rules = rules.iter().enumerate().map(|(index, rule)| {
        let (action, network) = rule.split_once(' ').expect("two words");
        serde_json::json!({ "name": format!("r{index}"), "action": action, "source": network, "destination": network })
    });
    let mut specs = fields::parse(
        "group: {groupID: 1, keyServers: {}}\nassociation: {groupRef: {name: wan}, order: 1}\nmember: {groupRef: {name: wan}}",
    );
    specs["association"]["rules"] = rules.collect();
    let resources: ValidatedManifests = fields::to_resources(&specs).expect("valid");
    resources.build_policy("wan").expect("valid")
}

#[test]
fn every_way_to_encrypt_less_is_reported() {
    let hole = "Deny 10.9.0.0/16";
    let all = "Permit 10.0.0.0/8";
    for (old, new, is_less) in [
        (&[all][..], &["Permit 10.0.0.0/9"][..], true),
        (&[all], &[hole, all], true),
        (&[all, hole], &[hole, all], true),
        (&[hole, all], &["Deny 10.8.0.0/15", all], true),
        (&[hole, all], &[all], false),
        (&[hole, all], &[hole, "Permit 10.0.0.0/7"], false),
        (&[all], &["Deny 11.0.0.0/8", all], false),
    ] {
        assert_eq!(
            !describe_exposure(&policy(old), &policy(new)).is_empty(),
            is_less,
            "{old:?} to {new:?}"
        );
    }
    let old = policy(&[all]);
    let mut new = policy(&[all]);
    new.direction = crds::policy::Direction::ReceiveOnly;
    assert_eq!(describe_exposure(&old, &new).len(), 1);
    assert_eq!(describe_changes(Some(&old), &new), ["~ direction: \"Both\" => \"ReceiveOnly\""]);
}
