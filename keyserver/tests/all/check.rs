//! Tests that `keyserver check` detects certificates that members would reject.

use std::path::Path;

use key_servers::process::Processes;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn key() -> KeyPair {
    KeyPair::generate().expect("a key pair")
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Writes the given IKE credentials, runs the check, and returns its summary or error message.
fn check(configuration: &Path, chain: &[&str], key: &KeyPair, trust: &str) -> String {
    let file = |name: &str, text: &str| {
        let path = configuration.with_file_name(name);
        std::fs::write(path, text).expect("written");
    };
    file("ike.pem", &chain.concat());
    file("ike.key", &key.serialize_pem());
    file("ike-ca.pem", trust);
    match keyserver::process::check_configuration(configuration) {
        Ok(summary) => summary,
        Err(error) => format!("refused: {error}"),
    }
}

#[test]
fn detects_certificates_that_members_would_reject() {
    const NAME: &str = "ks-0.keyserver.getvpn";
    let servers = Processes::prepare(1);
    let path = servers.config_path(0);
    let by_key = std::fs::read_to_string(&path).expect("readable");
    let files = "certificate: { chainFile: ike.pem, keyFile: ike.key, trustFile: ike-ca.pem }";
    let by_certificate = by_key.replace("preSharedKeysFile: psk.yaml", files);
    std::fs::write(&path, &by_certificate).expect("written");

    let root = Ca::self_signed(ca_params("root"), key()).expect("an authority");
    let intermediate = Ca::signed_by(ca_params("middle"), key(), &root).expect("an authority");
    let leaf_key = key();
    let issue = |params: CertificateParams| {
        let certificate = params.signed_by(&leaf_key, &intermediate).expect("a certificate");
        certificate.pem()
    };
    let good = issue(params(NAME));
    let intermediate_pem = intermediate.pem();
    let root_pem = root.pem();
    let mut expired = params(NAME);
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);

    let output = check(&path, &[&good, &intermediate_pem], &leaf_key, &root_pem);
    assert!(output.contains("are usable") && !output.contains("reject"), "{output}");
    assert!(output.contains("ike.key: this key file is world-readable"), "{output}");
    let output = check(&path, &[&good], &leaf_key, &root_pem);
    assert!(output.contains("warning: members that trust only"), "{output}");
    let other = issue(params("ks.example"));
    for (chain, key, expected) in [
        (vec![&good, &intermediate_pem], &key(), "the private key does not match"),
        (vec![&intermediate_pem, &good], &leaf_key, "wrong order"),
        (vec![&issue(expired), &intermediate_pem], &leaf_key, "expired on 2020-01-01"),
        (vec![&other, &intermediate_pem], &leaf_key, "ks.example"),
    ] {
        let chain: Vec<&str> = chain.into_iter().map(String::as_str).collect();
        let output = check(&path, &chain, key, &root_pem);
        assert!(output.starts_with("refused") && output.contains(expected), "{expected}: {output}");
        assert!(output.contains("ike.pem"), "{output}");
    }
    let output = check(&path, &[&root_pem], root.key(), &root_pem);
    assert!(output.contains("`CN=root` is a CA certificate"), "{output}");

    // With pre-shared keys configured, a name mismatch in the certificate is only a warning.
    let both = by_key.replace("psk.yaml", &format!("psk.yaml, {files}"));
    std::fs::write(&path, both).expect("written");
    let output = check(&path, &[&other, &intermediate_pem], &leaf_key, &root_pem);
    assert!(output.contains("warning: members without a pre-shared key"), "{output}");
}
