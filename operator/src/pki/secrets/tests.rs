//! Tests of Secret reconciliation against a fake API server.

use operator_core::key_server::inputs::KeyServerDefaults;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::*;
use crate::test_support::fake_api_server::FakeApiServer;
use crate::test_support::fixtures::group;

#[tokio::test]
async fn reissues_certificates_only_when_issuing_ca_changes() {
    let psk_authentication = json!({ "mode": "PreSharedKey" });
    let host = json!({ "groupID": 1, "keyServers": {}, "authentication": psk_authentication });
    let guest = json!({ "groupID": 2, "keyServersFrom": { "groupRef": { "name": "host" } } });
    let host = group("host", &host);
    let guest = group("guest", &guest);
    let inputs =
        KeyServerInputs::new(&host, &[&guest], &KeyServerDefaults::default()).expect("key servers");
    assert_eq!(inputs.trusted_groups, ["guest"]);
    let client = FakeApiServer::default().client();
    let (metrics, _) = Metrics::new(|_| {});
    for (ca_namespace, issued) in [("here", 4), ("here", 4), ("elsewhere", 8)] {
        let secrets = SecretReconciler::new(
            client.clone(),
            Applier::new(client.clone(), metrics.clone()),
            CaStore::new(client.clone(), ca_namespace),
            metrics.clone(),
        );
        secrets.reconcile_key_server_secrets(&inputs, true).await.expect("Secrets");
        assert_eq!(metrics.certificates.get(), issued, "{ca_namespace}");
    }
}

#[tokio::test]
async fn sealing_key_owner_follows_volume_retention() {
    let client = FakeApiServer::default().client();
    let (metrics, _) = Metrics::new(|_| {});
    let secrets = SecretReconciler::new(
        client.clone(),
        Applier::new(client.clone(), metrics.clone()),
        CaStore::new(client.clone(), "getvpn-system"),
        metrics,
    );
    for (retention, owned) in [("Delete", true), ("Retain", false), ("Delete", true)] {
        let storage = json!({ "retention": retention });
        let group = group("wan", &json!({ "groupID": 1, "keyServers": { "storage": storage } }));
        let inputs =
            KeyServerInputs::new(&group, &[], &KeyServerDefaults::default()).expect("key servers");
        secrets.ensure_volume_encryption_key(&inputs).await.expect("a sealing key");
        let key = secrets.read_secret("wan", &names::sealing_key_secret_name("wan")).await;
        let key = key.expect("the request succeeds").expect("a Secret");
        let owners = key.metadata.owner_references;
        assert_eq!(owners.is_some(), owned, "{retention}");
    }
}

#[tokio::test]
async fn issues_reader_certificate_only_when_key_servers_support_readers() {
    use crds::identity::{IdentityKind, IdentityPattern, READERS};
    let server = FakeApiServer::default();
    let client = server.client();
    let (metrics, _) = Metrics::new(|_| {});
    let secrets = SecretReconciler::new(
        client.clone(),
        Applier::new(client.clone(), metrics.clone()),
        CaStore::new(client, "getvpn-system"),
        metrics,
    );
    let group = group("wan", &json!({ "groupID": 1, "keyServers": {} }));
    let inputs =
        KeyServerInputs::new(&group, &[], &KeyServerDefaults::default()).expect("key servers");
    let subject = |name: &str| {
        let path = format!("/api/v1/namespaces/wan/secrets/{name}");
        let secret: Secret = serde_json::from_value(server.get(&path)?).expect("a Secret");
        let pem = read_secret_entry(&secret, TLS_CERTIFICATE_FILE).expect("a certificate");
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
        let (_, certificate) = X509Certificate::from_der(&der).expect("a certificate");
        // `x509_parser` prints the RDNs in encoding order, so reverse them.
        let subject = certificate.subject().to_string();
        Some(subject.rsplit(", ").collect::<Vec<_>>().join(","))
    };
    secrets.reconcile_key_server_secrets(&inputs, false).await.expect("Secrets");
    assert_eq!(subject("wan-reader"), None);
    secrets.reconcile_key_server_secrets(&inputs, true).await.expect("Secrets");
    let readers =
        IdentityPattern { kind: IdentityKind::DistinguishedName, value: READERS.to_owned() };
    for (name, reads) in [("wan-reader", true), ("wan-admin", false)] {
        let subject = subject(name).expect("issued");
        let matches = readers.matches(IdentityKind::DistinguishedName, &subject);
        assert_eq!(matches, reads, "{subject}");
    }
}
