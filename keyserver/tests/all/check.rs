//! Tests that `keyserver check` detects certificates that members would reject.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::support::process::Processes;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn key() -> KeyPair {
    KeyPair::generate().expect("a key pair")
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority(name: &str) -> CertificateParams {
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
    match keyserver::process::check(configuration) {
        Ok(summary) => summary,
        Err(error) => format!("refused: {error}"),
    }
}

#[test]
fn certificates_that_members_would_refuse_are_found_before_one_asks() {
    const NAME: &str = "ks-0.keyserver.getvpn";
    let servers = Processes::prepare(1);
    let path = servers.configuration(0);
    let by_key = std::fs::read_to_string(&path).expect("readable");
    let files = "certificate: { chainFile: ike.pem, keyFile: ike.key, trustFile: ike-ca.pem }";
    let by_certificate = by_key.replace("preSharedKeysFile: psk.yaml", files);
    std::fs::write(&path, &by_certificate).expect("written");

    let root = Authority::self_signed(authority("root"), key()).expect("an authority");
    let middle = Authority::signed_by(authority("middle"), key(), &root).expect("an authority");
    let own = key();
    let issue = |params: CertificateParams| {
        let certificate = params.signed_by(&own, &middle).expect("a certificate");
        certificate.pem()
    };
    let (good, middle_pem, root_pem) = (issue(params(NAME)), middle.pem(), root.pem());
    let mut over = params(NAME);
    over.not_after = rcgen::date_time_ymd(2020, 1, 1);

    let said = check(&path, &[&good, &middle_pem], &own, &root_pem);
    assert!(
        said.contains("are usable") && !said.contains("reject"),
        "{said}"
    );
    assert!(
        said.contains("ike.key: this key file is world-readable"),
        "{said}"
    );
    let said = check(&path, &[&good], &own, &root_pem);
    assert!(said.contains("warning: members that trust only"), "{said}");
    let other = issue(params("ks.example"));
    for (chain, key, words) in [
        (
            vec![&good, &middle_pem],
            &key(),
            "the private key does not match",
        ),
        (vec![&middle_pem, &good], &own, "wrong order"),
        (
            vec![&issue(over), &middle_pem],
            &own,
            "expired on 2020-01-01",
        ),
        (vec![&other, &middle_pem], &own, "ks.example"),
    ] {
        let chain: Vec<&str> = chain.into_iter().map(String::as_str).collect();
        let said = check(&path, &chain, key, &root_pem);
        assert!(
            said.starts_with("refused") && said.contains(words),
            "{words}: {said}"
        );
        assert!(said.contains("ike.pem"), "{said}");
    }
    let said = check(&path, &[&root_pem], root.key(), &root_pem);
    assert!(said.contains("`CN=root` is a CA certificate"), "{said}");

    // With pre-shared keys configured, a name mismatch in the certificate is only a warning.
    let both = by_key.replace("psk.yaml", &format!("psk.yaml, {files}"));
    std::fs::write(&path, both).expect("written");
    let said = check(&path, &[&other, &middle_pem], &own, &root_pem);
    assert!(
        said.contains("warning: members without a pre-shared key"),
        "{said}"
    );
}
