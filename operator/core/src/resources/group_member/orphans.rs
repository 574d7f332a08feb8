//! Finds deleted pods that are still registered with the key servers. Usually these pods failed to
//! deregister.

use std::collections::BTreeMap;

use crds::admin::status::MemberRow;
use crds::pod;

/// Finds deleted pods that are still registered. Returns each pod's name and its entry in `rows`.
///
/// `rows` is the key servers' member list, keyed by lowercase host name. `exists(name)` must return
/// true if `name` is an existing pod, gateway or VM.
///
/// An IKE identity does not show whether a member is a pod, gateway or VM. A member counts as a pod
/// in either of two cases:
///
/// * It registered from the source port [`pod::IKE_PORT`].
/// * `seen(name)` returns true. This covers pods that register through a Service, where NAT changes
///   the source port.
pub fn find_orphaned_members<'a>(
    rows: &'a BTreeMap<String, MemberRow>,
    namespace: &str,
    seen: impl Fn(&str) -> bool,
    exists: impl Fn(&str) -> bool,
) -> Vec<(&'a str, &'a MemberRow)> {
    let identity_suffix = pod::identity("", namespace);
    rows.iter()
        .filter_map(|(member, row)| Some((member.strip_suffix(identity_suffix.as_str())?, row)))
        .filter(|(pod, row)| row.address.port() == pod::IKE_PORT || seen(pod))
        .filter(|(pod, _)| is_valid_pod_name(namespace) && is_valid_pod_name(pod) && !exists(pod))
        .collect()
}

/// Returns whether `name` consists of dot-separated lowercase DNS labels.
///
/// The name is untrusted input that becomes part of an API server URL. A member that authenticates
/// with a pre-shared key can claim any name.
fn is_valid_pod_name(name: &str) -> bool {
    let allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(allowed))
}

#[cfg(test)]
mod tests {
    use crds::admin::status::MemberActivity;

    use super::*;

    fn row(member: &str, port: u16) -> (String, MemberRow) {
        let row = MemberRow {
            identity: format!("FQDN:{member}"),
            registration_id: String::new(),
            address: ([10, 1, 1, 1], port).into(),
            key_server: String::new(),
            sender_ids: Vec::new(),
            registered_unix_ms: 0,
            last_acknowledgement_unix_ms: None,
            missed_rekeys: 0,
            acknowledges: true,
            activity: MemberActivity::Active,
            version: None,
            gdoi: false,
        };
        (member.to_owned(), row)
    }

    #[test]
    fn finds_only_members_of_deleted_pods() {
        let rows = BTreeMap::from([
            row("web-0.wan.member.getvpn", pod::IKE_PORT),
            row("web-1.wan.member.getvpn", pod::IKE_PORT),
            // Two gateways: one with a pod-like identity and one with a custom identity.
            row("edge.wan.member.getvpn", 848),
            row("edge.example.com", pod::IKE_PORT),
            // A pod that registered through a Service.
            row("web-3.wan.member.getvpn", 4500),
            // A pod in a different namespace.
            row("web-2.lan.member.getvpn", pod::IKE_PORT),
            row("batch.7.wan.member.getvpn", pod::IKE_PORT),
            // Invalid pod names that would alter the API server request.
            row("?watch=true&x=.wan.member.getvpn", pod::IKE_PORT),
            row("x/../../secrets/x.wan.member.getvpn", pod::IKE_PORT),
            row("...wan.member.getvpn", pod::IKE_PORT),
        ]);
        let orphaned =
            find_orphaned_members(&rows, "wan", |name| name == "web-3", |name| name == "web-0");
        let names: Vec<&str> = orphaned.iter().map(|(pod, _)| *pod).collect();
        assert_eq!(names, ["batch.7", "web-1", "web-3"]);
    }
}
