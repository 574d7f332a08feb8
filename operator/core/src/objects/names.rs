//! Names of the objects that belong to a group, shared by the code that creates them and the code
//! that looks them up.

/// Returns the name of the key servers' StatefulSet, headless Service, ConfigMap,
/// PodDisruptionBudget, NetworkPolicy and ServiceAccount.
pub fn key_server_set_name(group: &str) -> String {
    format!("{group}-ks")
}

/// Returns the name of the Service through which members can register with any key server.
pub fn registration_service_name(group: &str) -> String {
    format!("{group}-ks-register")
}

/// Returns the name of the Secret with the TLS certificate for Raft and the admin API.
pub fn tls_secret_name(group: &str) -> String {
    format!("{group}-ks-tls")
}

/// Returns the name of the Secret with the credentials that key servers use to authenticate to
/// members.
pub fn ike_secret_name(group: &str) -> String {
    format!("{group}-ks-ike")
}

/// Returns the name of the sealing key Secret. The sealing key encrypts key server state at rest.
pub fn sealing_key_secret_name(group: &str) -> String {
    format!("{group}-ks-sealing")
}

/// Returns the name of the Secret with the admin API client certificate for administrators.
pub fn admin_secret_name(group: &str) -> String {
    format!("{group}-admin")
}

/// Returns the name of the Secret with the read-only admin API client certificate.
pub fn read_only_client_secret_name(group: &str) -> String {
    format!("{group}-reader")
}

/// Returns the name of the Secret that holds a group's CA private keys. The Secret is in the
/// operator's namespace.
pub fn ca_secret_name(namespace: &str, group: &str) -> String {
    format!("authority.{namespace}.{group}")
}

/// Returns the name of the Secret with copies of the CAs that a group's `caSecretRef` has held. The
/// Secret is in the operator's namespace.
pub fn issuers_secret_name(namespace: &str, group: &str) -> String {
    format!("issuers.{namespace}.{group}")
}

/// Returns the name of a key server's pod, which is also the key server's name.
pub fn key_server_pod_name(group: &str, ordinal: usize) -> String {
    format!("{group}-ks-{ordinal}")
}

/// Parses the ordinal from the name of a pod in the group's StatefulSet.
pub fn parse_pod_ordinal(group: &str, pod: &str) -> Option<usize> {
    let digits = pod.strip_prefix(group)?.strip_prefix("-ks-")?;
    let ordinal: usize = digits.parse().ok()?;
    (ordinal.to_string() == digits).then_some(ordinal)
}

/// Returns a key server's DNS name. Raft peers connect to this name, and the key server's TLS
/// certificate is valid for it.
pub fn key_server_dns_name(group: &str, namespace: &str, ordinal: usize) -> String {
    format!("{}.{}", key_server_pod_name(group, ordinal), key_server_dns_domain(group, namespace))
}

/// Returns the DNS domain of a group's key servers.
pub fn key_server_dns_domain(group: &str, namespace: &str) -> String {
    format!("{}.{namespace}.svc", key_server_set_name(group))
}

/// Name of the webhook Service in the operator's namespace.
pub const WEBHOOK_SERVICE: &str = "getvpn-webhook";

/// Name of the enrolment Service in the operator's namespace.
pub const ENROLMENT_SERVICE: &str = "getvpn-enrolment";

/// Returns a Service's DNS name as it appears in certificates.
pub fn service_host(service: &str, namespace: &str) -> String {
    format!("{service}.{namespace}.svc")
}

/// Returns the name of a key server's PersistentVolumeClaim.
pub fn volume_claim_name(group: &str, ordinal: usize) -> String {
    format!("{STATE_VOLUME}-{}", key_server_pod_name(group, ordinal))
}

/// Name of the volume with a key server's state.
pub const STATE_VOLUME: &str = "state";

/// Returns the organizational unit (OU) in the certificate subjects of a group's members.
pub fn organizational_unit(namespace: &str, group: &str) -> String {
    format!("{namespace}.{group}")
}

/// Returns the RFC 4514 certificate subject of the member with `identity`. The patterns in
/// `authorization.subjects` are matched against this string.
pub fn member_subject(identity: &str, namespace: &str, group: &str) -> String {
    format!("CN={identity},OU={},O=getvpn", organizational_unit(namespace, group))
}

/// Extracts the lowercase member name from an IKE identity of the form `KIND:VALUE`. For a
/// certificate subject from [`member_subject`], the name is the CN.
pub fn member_name_from_identity(listed: &str, namespace: &str, group: &str) -> String {
    let value = listed.split_once(':').map_or(listed, |(_, value)| value);
    let empty_subject = member_subject("", namespace, group);
    let subject_suffix = empty_subject.trim_start_matches("CN=");
    let name = value.strip_prefix("CN=").and_then(|rest| rest.strip_suffix(subject_suffix));
    name.unwrap_or(value).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ordinal_only_for_own_pods() {
        assert_eq!(parse_pod_ordinal("voice", &key_server_pod_name("voice", 7)), Some(7));
        for other in ["voice-ks-", "voice-ks-x", "voice-ks-07", "voice-2-ks-1", "ks-0"] {
            assert_eq!(parse_pod_ordinal("voice", other), None, "{other}");
        }
    }

    #[test]
    fn formats_member_subject() {
        assert_eq!(
            member_subject("web-0.wan.member.getvpn", "wan", "voice"),
            "CN=web-0.wan.member.getvpn,OU=wan.voice,O=getvpn"
        );
    }

    #[test]
    fn extracts_member_name_from_fqdn_and_subject() {
        let own = "web-0.wan.member.getvpn";
        let by_subject = format!("DistinguishedName:{}", member_subject(own, "wan", "voice"));
        for (listed, name) in [
            ("FQDN:Web-0.wan.member.getvpn", own),
            (by_subject.as_str(), own),
            (
                "DistinguishedName:CN=web-0.wan.member.getvpn,O=Example",
                "cn=web-0.wan.member.getvpn,o=example",
            ),
            ("Address:2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(member_name_from_identity(listed, "wan", "voice"), name);
        }
    }
}
