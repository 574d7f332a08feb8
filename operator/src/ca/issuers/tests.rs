//! Tests a group's own CA against a fake API server.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, date_time_ymd,
};

use super::*;
use crate::ca::inspect_certificate;
use crate::test_support::fake_api_server::FakeApiServer;
use crate::test_support::fixtures::group;

const DAY: Duration = Duration::from_secs(24 * 3600);
const USER_SECRET: &str = "/api/v1/namespaces/wan/secrets/company";
const COPIES: &str = "/api/v1/namespaces/getvpn-system/secrets/issuers.wan.voice";

struct Intermediate {
    certificate: String,
    root: String,
    key: String,
}

fn build_intermediate(edit: impl FnOnce(&mut CertificateParams)) -> Intermediate {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let [root_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let root = parameters.self_signed(&root_key).expect("signed").pem();
    let issuer = Issuer::new(parameters.clone(), root_key);
    parameters.distinguished_name.push(DnType::CommonName, "getvpn");
    parameters.not_after = date_time_ymd(1970, 1, 1) + runtime::clock::since_epoch() + 90 * DAY;
    edit(&mut parameters);
    Intermediate {
        certificate: parameters.signed_by(&key, &issuer).expect("signed").pem(),
        root,
        key: key.serialize_pem(),
    }
}

fn put_secret(server: &FakeApiServer, group: &str, chain: &str, key: &str) {
    let data = json!({ "tls.crt": ByteString(chain.into()), "tls.key": ByteString(key.into()) });
    let metadata = json!({ "annotations": { "getvpn.dev/ca-for": group } });
    server.put(USER_SECRET, json!({ "metadata": metadata, "data": data }));
}

/// Reconciles, and returns the CA for members, the CA for key servers and the trust bundle.
async fn reconcile(store: &CaStore, user_secret: Option<&str>) -> [String; 3] {
    let updated = store.update_ike_issuers("wan", "voice", user_secret).await;
    updated.expect("updated");
    let issuers = store.ike_issuers("wan", "voice").await.expect("CAs");
    let [members, key_servers] =
        [issuers.for_members(), issuers.for_key_servers()].map(|ca| ca.certificate().to_owned());
    [members, key_servers, issuers.trust_bundle()]
}

#[tokio::test]
async fn a_running_group_moves_to_the_users_ca_and_back_with_overlapping_trust() {
    let server = FakeApiServer::default();
    let mut store = CaStore::new(server.client(), "getvpn-system");
    let [own, ..] = reconcile(&store, None).await;
    assert_eq!(server.get(COPIES), None);
    let ca = build_intermediate(|_| {});
    put_secret(&server, "voice", &(ca.root + &ca.certificate), &ca.key);

    for (secret, old, new) in
        [(Some("company"), &own, &ca.certificate), (None, &ca.certificate, &own)]
    {
        let both = format!("{new}{old}");
        for (wait, expected) in [
            (Duration::ZERO, [old, old, &both]),
            (DAY, [new, old, &both]),
            (6 * DAY, [new, new, &both]),
            (DAY, [new, new, new]),
        ] {
            store.clock_offset += wait;
            assert_eq!(reconcile(&store, secret).await.each_ref(), expected);
        }
    }
    store.delete("wan", "voice").await.expect("deleted");
    assert_eq!(server.get(COPIES), None);
}

#[tokio::test]
async fn a_replaced_ca_retires_on_time_although_its_successors_are_short_lived() {
    let server = FakeApiServer::default();
    let mut store = CaStore::new(server.client(), "getvpn-system");
    let [own, ..] = reconcile(&store, None).await;
    for day in 0..10 {
        store.clock_offset = day * DAY;
        let ca = build_intermediate(|parameters| {
            parameters.not_after = date_time_ymd(1970, 1, 1) + store.now() + 3 * DAY / 2;
        });
        put_secret(&server, "voice", &ca.certificate, &ca.key);
        reconcile(&store, Some("company")).await;
        store.clock_offset += 3 * DAY / 4;
        // The first pass forgets the CA of the day before, and the second reads what it has stored.
        for _ in 0..2 {
            let [members, key_servers, trusted] = reconcile(&store, Some("company")).await;
            assert_eq!(members, ca.certificate, "day {day}");
            assert_eq!(key_servers == own, day == 0, "day {day}");
            assert_eq!(trusted.contains(&own), day < 7, "day {day}");
        }
    }
    reconcile(&store, None).await;
    store.clock_offset += DAY;
    assert_eq!(reconcile(&store, None).await.each_ref(), [&own; 3]);
}

#[tokio::test]
async fn a_new_group_trusts_only_the_intermediate_and_no_certificate_outlives_it() {
    let server = FakeApiServer::default();
    let mut store = CaStore::new(server.client(), "getvpn-system");
    let ca = build_intermediate(|_| {});
    let chain = format!("{}{}", ca.certificate, ca.root);
    put_secret(&server, "voice", &chain, &ca.key.replace('\n', "\r\n"));
    let roles = reconcile(&store, Some("company")).await;
    assert_eq!(roles.each_ref(), [&ca.certificate; 3]);

    let identity = "web.wan.member.getvpn";
    let parameters = CertificateParams::new([identity.to_owned()]).expect("a name");
    let request = parameters.serialize_request(&KeyPair::generate().expect("a key"));
    let request = request.and_then(|request| request.pem()).expect("a request");
    let voice = group("voice", &json!({ "groupID": 1, "keyServers": {} }));
    store.clock_offset = 87 * DAY;
    let issued = store.issue_member_certificate(&voice, &request, identity).await;
    let issued = issued.expect("a certificate");
    let [found, issuer] = [&issued.chain, &ca.certificate]
        .map(|pem| inspect_certificate(pem, &ca.certificate).expect("a certificate"));
    assert!(found.issued_by_current_ca && found.not_after == issuer.not_after);
    assert!(issued.renew_after_seconds <= DAY.as_secs());

    store.clock_offset = 91 * DAY;
    let refusal = store.issue_member_certificate(&voice, &request, identity).await;
    assert!(matches!(refusal, Err(CaError::Expired(_))));
}

#[tokio::test]
#[ignore = "needs root and openssl"]
async fn a_ca_with_an_rsa_key_and_a_name_of_active_directory_is_used() {
    let script = "openssl genrsa -traditional 2048 >key; cat key
        openssl req -x509 -key key -subj /DC=com/DC=example/CN=getvpn";
    let directory = tempfile::tempdir().expect("a directory");
    let mut shell = std::process::Command::new("sh");
    let output = shell.args(["-ec", script]).current_dir(&directory).output();
    let output = String::from_utf8(output.expect("a shell").stdout).expect("PEM");
    let (key, certificate) = output.split_at(output.find("-----BEGIN CERT").expect("a CA"));
    let server = FakeApiServer::default();
    put_secret(&server, "voice", certificate, key);
    let store = CaStore::new(server.client(), "getvpn-system");
    assert_eq!(reconcile(&store, Some("company")).await, [certificate; 3]);
}

#[tokio::test]
async fn a_ca_whose_certificates_would_be_refused_is_not_used() {
    let server = FakeApiServer::default();
    let store = CaStore::new(server.client(), "getvpn-system");
    let constrain = |name: &str| {
        build_intermediate(|parameters| {
            parameters.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName(name.to_owned())],
                excluded_subtrees: Vec::new(),
            });
        })
    };
    let good = constrain("getvpn");
    put_secret(&server, "voice", &good.certificate, &good.key);
    let before = reconcile(&store, Some("company")).await;

    let leaf = build_intermediate(|parameters| parameters.is_ca = IsCa::NoCa);
    let expired = build_intermediate(|parameters| parameters.not_after = date_time_ymd(2001, 1, 1));
    let elsewhere = constrain("example.com");
    for (group, certificate, key, expected) in [
        ("video", &good.certificate, &good.key, "needs the annotation"),
        ("voice", &good.certificate, &leaf.key, "signature"),
        ("voice", &leaf.certificate, &leaf.key, "not allowed to issue"),
        ("voice", &expired.certificate, &expired.key, "has expired"),
        ("voice", &elsewhere.certificate, &elsewhere.key, "constraint"),
        ("voice", &String::new(), &good.key, "is empty"),
    ] {
        put_secret(&server, group, certificate, key);
        let updated = store.update_ike_issuers("wan", "voice", Some("company")).await;
        let error = updated.expect_err(expected).to_string();
        assert!(error.contains("`company`") && error.contains(expected), "{error}");
        let issuers = store.ike_issuers("wan", "voice").await.expect("CAs");
        assert_eq!(issuers.trust_bundle(), before[2]);
    }
}
