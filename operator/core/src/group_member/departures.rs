//! Members that key servers list although their pods are gone: most of them could not say that they leave.

use std::collections::BTreeMap;

use crds::admin::status::MemberRow;
use crds::pod;

/// Pods that nobody knows, by name, each with its member as `rows` have it, by host name in lower case.
///
/// A gateway or VM has a name of the same form, but only members in pods register from [`pod::IKE_PORT`]. Through a Service, which
/// translates addresses, they do it from another: those are pods whose names were `seen`. `known` says whether there is a pod of
/// a name, or a GroupMember for a machine.
pub fn without_pod<'a>(
    rows: &'a BTreeMap<String, MemberRow>,
    namespace: &str,
    seen: impl Fn(&str) -> bool,
    known: impl Fn(&str) -> bool,
) -> Vec<(&'a str, &'a MemberRow)> {
    let behind_name = pod::identity("", namespace);
    rows.iter()
        .filter_map(|(member, row)| Some((member.strip_suffix(behind_name.as_str())?, row)))
        .filter(|(pod, row)| row.address.port() == pod::IKE_PORT || seen(pod))
        .filter(|(pod, _)| can_name_pod(namespace) && can_name_pod(pod) && !known(pod))
        .collect()
}

/// Whether a pod may be called so: labels as in host names, in lower case, with dots between them. With a shared key a member
/// calls itself what it likes, and the name goes into the path of a request to the API server.
fn can_name_pod(name: &str) -> bool {
    let allowed = |octet: u8| matches!(octet, b'a'..=b'z' | b'0'..=b'9' | b'-');
    name.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(allowed))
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
    fn only_members_of_pods_that_are_gone_are_missed() {
        let rows = BTreeMap::from([
            row("web-0.wan.member.getvpn", pod::IKE_PORT),
            row("web-1.wan.member.getvpn", pod::IKE_PORT),
            // A gateway, whose name could be that of a pod, and one with a name of its own.
            row("edge.wan.member.getvpn", 848),
            row("edge.example.com", pod::IKE_PORT),
            // Through a Service.
            row("web-3.wan.member.getvpn", 4500),
            // Of a namespace that is not looked at.
            row("web-2.lan.member.getvpn", pod::IKE_PORT),
            row("batch.7.wan.member.getvpn", pod::IKE_PORT),
            // What no pod is called, and what would ask the API server for something else.
            row("?watch=true&x=.wan.member.getvpn", pod::IKE_PORT),
            row("x/../../secrets/x.wan.member.getvpn", pod::IKE_PORT),
            row("...wan.member.getvpn", pod::IKE_PORT),
        ]);
        let missed = without_pod(&rows, "wan", |name| name == "web-3", |name| name == "web-0");
        let names: Vec<&str> = missed.iter().map(|(pod, _)| *pod).collect();
        assert_eq!(names, ["batch.7", "web-1", "web-3"]);
    }
}
