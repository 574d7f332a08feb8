//! A group that issues from an intermediate CA in a Secret, as cert-manager writes and renews it.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, Namespace, member_pod};
use k8s_openapi::ByteString;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::json;

use crate::NODES;
use crate::outages::fixture::{Fixture, Pod};
use crate::shared_group::wait_for_condition;

/// Short, so that a renewal takes all its steps within the test.
const FIRST_LIFETIME: Duration = Duration::from_secs(480);

/// Writes the Secret `company`, and returns the intermediate's certificate.
fn write_intermediate(namespace: &Namespace<'_>, key: &str, lifetime: Duration) -> String {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root_key = KeyPair::generate().expect("a key");
    let root = parameters.self_signed(&root_key).expect("signed").pem();
    let issuer = Issuer::new(parameters.clone(), root_key);
    parameters.distinguished_name.push(DnType::CommonName, "Example getvpn CA");
    parameters.not_after =
        rcgen::date_time_ymd(1970, 1, 1) + runtime::clock::since_epoch() + lifetime;
    let signed = parameters.signed_by(&KeyPair::from_pem(key).expect("a key"), &issuer);
    let certificate = signed.expect("signed").pem();
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "metadata": { "name": "company", "annotations": { "getvpn.dev/ca-for": "wan" } },
        "stringData": { "tls.crt": certificate, "tls.key": key, "ca.crt": root },
    });
    namespace.apply(&secret.to_string()).expect("applied");
    certificate
}

fn read_ike_secret(namespace: &Namespace<'_>, entry: &str) -> anyhow::Result<String> {
    let mut secret = namespace.json(&["secret", "wan-ks-ike"])?;
    let bytes: ByteString = serde_json::from_value(secret["data"][entry].take())?;
    Ok(String::from_utf8(bytes.0)?)
}

fn is_issued_by(certificate: &str, ca: &str) -> bool {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, ca).expect("written");
    let mut verify = Command::new("openssl");
    verify.args(["verify", "-partial_chain", "-CAfile"]).arg(file.path());
    processes::run_with_input(&mut verify, certificate).is_ok()
}

fn start_pod(fixture: &Fixture<'_>, name: &str) -> String {
    let manifest = member_pod(name, "on-nodes", NODES[0], &["sleep", "3600"], "");
    fixture.namespace.apply(&manifest).expect("applied");
    let pod = Pod::attach(&fixture.namespace, name.to_owned(), NODES[0]);
    pod.wait_until_it_reaches(fixture.on_node.servers[0].address);
    read_certificate(&pod)
}

fn read_certificate(pod: &Pod) -> String {
    std::fs::read_to_string(format!("/proc/{}/cwd/wan/chain.pem", pod.member_pid())).expect("read")
}

mod alone {
    use operator_core::key_server::build::secrets::{IKE_CA_BUNDLE_FILE, IKE_CERT_CHAIN_FILE};

    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn the_ca_is_renewed_with_a_new_key_and_expires_without_loss() {
        let cluster = Cluster::connect().expect("a cluster");
        // cert-manager's default is an RSA key in PKCS #1.
        let rsa_key =
            processes::run(Command::new("openssl").args(["genrsa", "-traditional", "2048"]));
        let mut first = String::new();
        let fixture = Fixture::with_group(&cluster, "e2e-company-ca", |namespace, manifest| {
            let with_ca = "mode: Certificate, certificate: { caSecretRef: { name: company } }";
            namespace.apply(&manifest.replace("mode: Certificate", with_ca)).expect("applied");
            wait_for_condition(namespace, "getvpngroup/wan", "Stalled", "does not exist");
            first = write_intermediate(namespace, &rsa_key.expect("a key"), FIRST_LIFETIME);
        });
        let namespace = &fixture.namespace;
        let read = |entry| read_ike_secret(namespace, entry).expect(entry);
        assert_eq!(read(IKE_CA_BUNDLE_FILE).trim(), first.trim());
        assert!(is_issued_by(&read(IKE_CERT_CHAIN_FILE), &first));
        assert!(is_issued_by(&read_certificate(&fixture.on_node.client), &first));

        let capture = fixture.capture();
        fixture.under_traffic(|| {
            let key = KeyPair::generate().expect("a key").serialize_pem();
            let second = write_intermediate(namespace, &key, Duration::from_secs(86_400));
            let wait_for_trust = |expected: &str| {
                Cluster::wait_for("the key servers' CAs", FIRST_LIFETIME * 2, || {
                    let trust = read_ike_secret(namespace, IKE_CA_BUNDLE_FILE)?;
                    ensure!(trust.trim() == expected.trim(), "{trust}");
                    Ok(Some(()))
                })
                .expect("trusted");
            };
            wait_for_trust(&format!("{second}{first}"));
            assert!(is_issued_by(&start_pod(&fixture, "during"), &first));
            wait_for_trust(&second);
            assert!(is_issued_by(&start_pod(&fixture, "after"), &second));
            assert!(is_issued_by(&read(IKE_CERT_CHAIN_FILE), &second));
            let renewed = read_certificate(&fixture.on_node.client);
            assert!(is_issued_by(&renewed, &second) && !is_issued_by(&renewed, &first));
            crate::command_line::Plugin::new(namespace).run_until_ok(&["rekey", "wan"]);
        });
        fixture.check(capture);
    }
}
