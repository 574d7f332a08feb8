//! Tests the webhook's TLS client authentication against each row of the threat model's table.

use axum::Router;
use clap::Parser as _;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use runtime::https::{self, EndpointLimits};
use runtime::shutdown::Shutdown;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;
use crate::test_support::fake_api_server::FakeApiServer;
use crate::test_support::threat_model;

const THREAT_MODEL_SECTION: &str = "## Webhook access";

/// A client certificate and key, with the CA that issued them.
struct ClientCredentials {
    ca_pem: String,
    client: (CertificateDer<'static>, PrivateKeyDer<'static>),
}

/// Generates a CA and a client certificate signed by it.
fn generate_client_credentials() -> ClientCredentials {
    let key = KeyPair::generate().expect("a key");
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = ca.self_signed(&key).expect("a CA certificate");
    let issuer = Issuer::new(ca, key);
    let client_key = KeyPair::generate().expect("a key");
    let client = CertificateParams::new(vec!["kube-apiserver".to_owned()]).expect("a name");
    let client = client.signed_by(&client_key, &issuer).expect("a certificate");
    let key = PrivateKeyDer::try_from(client_key.serialize_der()).expect("a key");
    ClientCredentials { ca_pem: certificate.pem(), client: (client.der().clone(), key) }
}

/// Returns whether the webhook serves a request from a client that presents the given certificate.
async fn is_served(
    serving_credentials: &ServingCredentials,
    presented: Option<&ClientCredentials>,
) -> bool {
    const ENDPOINT: EndpointLimits = EndpointLimits {
        name: "webhook",
        max_connections: 8,
        idle_timeout: Duration::from_secs(60),
        max_connection_age: Duration::from_secs(60),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let (_sender, tls) = watch::channel(Arc::clone(&serving_credentials.webhook_tls));
    let (_trigger, shutdown) = Shutdown::without_signal_handlers();
    let router = Router::new().fallback(async || "evaluated");
    let serving = tokio::spawn(https::serve(ENDPOINT, listener, tls, router, shutdown));

    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(serving_credentials.ca_bundle.as_bytes()).expect("PEM");
    roots.add(ca).expect("a valid CA certificate");
    let config = ClientConfig::builder_with_provider(runtime::tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let config = match presented {
        None => config.with_no_client_auth(),
        Some(ClientCredentials { client, .. }) => config
            .with_client_auth_cert(vec![client.0.clone()], client.1.clone_key())
            .expect("a pair"),
    };
    let name = ServerName::try_from(serving_credentials.identity.name.clone()).expect("a name");
    let stream = TcpStream::connect(address).await.expect("connected");
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, stream).await.expect("the operator");
    // In TLS 1.3 the server verifies the client last, so a rejection surfaces on the write or the
    // read below.
    let request = b"GET / HTTP/1.1\r\nhost: webhook\r\nconnection: close\r\n\r\n";
    let mut response = Vec::new();
    let write_result = stream.write_all(request).await;
    let read_result = stream.read_to_end(&mut response).await;
    serving.abort();
    let served = String::from_utf8_lossy(&response).contains("evaluated");
    assert!(served || write_result.is_err() || read_result.is_err(), "{response:?}");
    served
}

#[tokio::test]
async fn webhook_client_auth_matches_threat_model() {
    let trusted = generate_client_credentials();
    let other = generate_client_credentials();
    let directory = tempfile::tempdir().expect("temporary directory");
    let file = directory.path().join("ca.crt");
    std::fs::write(&file, &trusted.ca_pem).expect("written");
    let server = FakeApiServer::default();
    let secrets = Api::namespaced(server.client(), "getvpn-system");
    let mut arguments = Arguments::parse_from(["operator"]);
    let without_client_auth = issue_credentials(&secrets, &arguments).await.expect("made");
    arguments.webhook_client_authority = Some(file);
    let with_client_auth = issue_credentials(&secrets, &arguments).await.expect("made");

    let rows = threat_model::parse_table(THREAT_MODEL_SECTION);
    assert!(rows.len() >= 3, "{} rows", rows.len());
    for (caller, expected) in rows {
        let presented = match caller.as_str() {
            "the API server" => Some(&trusted),
            "a client of an untrusted CA" => Some(&other),
            "somebody without a certificate" => None,
            other => panic!("no test case for threat model row `{other}`"),
        };
        let served = [
            is_served(&without_client_auth, presented).await,
            is_served(&with_client_auth, presented).await,
        ];
        assert_eq!(expected, served, "{caller}");
    }
}
