//! Tests that unsupported IOS settings are adjusted, replaced or dropped, each with a note.

use crds::v1alpha1::{AntiReplayMode, Encryption};

use super::support::{assert_noted, assert_valid, import};

#[test]
fn inconsistent_timers_are_adjusted_with_a_note() {
    let import = import(&["08-short-times.cfg"]);
    let manifests = assert_valid(&import);
    let group = &manifests.groups[0].spec;
    assert_eq!(group.group_id, i32::try_from(0xC000_024D_u32 & 0x7fff_ffff).expect("31 bits"));
    assert_eq!(group.rekey.kek_lifetime_seconds, 300);
    assert_eq!(group.rekey.retransmit.attempts, 1);
    assert_noted!(import, "crypto gdoi group", Changed, "identity 192.0.2.77 becomes group ID");
    assert_noted!(import, "rekey lifetime", Changed, "the KEK lifetime of 200 becomes 300");
    assert_noted!(import, "rekey retransmit", Changed, "retransmitted 1 times instead of 10");
    assert_noted!(import, "local priority", Lost, "priority 0 is out of range");
}

#[test]
fn legacy_algorithms_are_replaced_with_a_note() {
    let import = import(&["11-legacy.cfg"]);
    let manifests = assert_valid(&import);
    assert_eq!(manifests.groups.len(), 1, "banner text is ignored");
    let association = &manifests.security_associations[0].spec;
    assert_eq!(association.transform.encryption, Encryption::Aes256Gcm);
    assert_eq!(association.anti_replay.mode, AntiReplayMode::Counter);
    assert_noted!(
        import,
        "crypto isakmp policy",
        Changed,
        "Diffie-Hellman group 2 is not supported"
    );
    assert_noted!(
        import,
        "crypto ipsec transform-set",
        Changed,
        "the original cipher is not supported"
    );
    assert_noted!(import, "rekey algorithm", Changed, "always encrypted with AES-256-GCM");
    assert_noted!(import, "rekey lifetime", Changed, "of 604800 becomes 86400");
    assert_noted!(import, "server local", Changed, "there is no `rekey address`");
}

// GET VPN rows 16, 17
#[test]
fn unsupported_features_are_reported() {
    let import = import(&["12-member-many.cfg"]);
    let manifests = assert_valid(&import);
    let names: Vec<_> =
        manifests.members.iter().map(|member| member.metadata.name.clone()).collect();
    assert_eq!(names, [Some("dual".to_owned()), Some("dual-2".to_owned())]);
    assert_eq!(manifests.members[1].spec.local_interface.as_deref(), Some("eth1"));
    assert_noted!(import, "vrf forwarding", Lost, "VRF-aware GET VPN is not supported");
    assert_noted!(
        import,
        "tunnel protection",
        Lost,
        "interface Tunnel1 already has tunnel protection; GET VPN over DMVPN is not supported"
    );
    assert_noted!(import, "crypto map WAN 30", Lost, "only group members are imported");
    assert_noted!(import, "crypto gdoi group UNUSED", Lost, "no crypto map joins it");
    // This deny entry overlaps an earlier permit entry, whose traffic IOS drops, so it does not
    // become a bypass flow.
    assert_noted!(import, "access-list 120 deny   udp", Lost, "blocks part of this traffic");
    assert_eq!(manifests.members[0].spec.bypass.len(), 1);
}
