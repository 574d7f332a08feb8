//! Tests the webhook's TLS client authentication against each row of the threat model's table.

use axum::Router;
use clap::Parser as _;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use runtime::https::{self, Endpoint};
use runtime::shutdown::Shutdown;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;
use crate::fake_api_server::ApiServer;
use crate::threat_model;

const SECTION: &str = "## Whom the webhook answers";

/// A client certificate and key, with the CA that issued them.
struct Issued {
    authority: String,
    client: (CertificateDer<'static>, PrivateKeyDer<'static>),
}

/// Generates a CA and a client certificate signed by it.
fn issue() -> Issued {
    let key = KeyPair::generate().expect("a key");
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = authority.self_signed(&key).expect("a CA certificate");
    let issuer = Issuer::new(authority, key);
    let own = KeyPair::generate().expect("a key");
    let client = CertificateParams::new(vec!["kube-apiserver".to_owned()]).expect("a name");
    let client = client.signed_by(&own, &issuer).expect("a certificate");
    let key = PrivateKeyDer::try_from(own.serialize_der()).expect("a key");
    Issued {
        authority: certificate.pem(),
        client: (client.der().clone(), key),
    }
}

/// Returns whether the webhook serves a request from a client that presents the given certificate.
async fn is_answered(made: &Made, shown: Option<&Issued>) -> bool {
    const ENDPOINT: Endpoint = Endpoint {
        name: "webhook",
        most_connections: 8,
        longest_pause: Duration::from_secs(60),
        longest_connection: Duration::from_secs(60),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let (_sender, tls) = watch::channel(Arc::clone(&made.webhook_tls));
    let (_trigger, shutdown) = Shutdown::manual();
    let router = Router::new().fallback(async || "judged");
    let serving = tokio::spawn(https::serve(ENDPOINT, listener, tls, router, shutdown));

    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_slice(made.authority.as_bytes()).expect("PEM");
    roots.add(authority).expect("a valid CA certificate");
    let config = ClientConfig::builder_with_provider(runtime::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let config = match shown {
        None => config.with_no_client_auth(),
        Some(Issued { client, .. }) => config
            .with_client_auth_cert(vec![client.0.clone()], client.1.clone_key())
            .expect("a pair"),
    };
    let name = ServerName::try_from(made.identity.name.clone()).expect("a name");
    let stream = TcpStream::connect(address).await.expect("connected");
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, stream).await.expect("the operator");
    // In TLS 1.3 the server verifies the client last, so a rejection surfaces on the write or the
    // read below.
    let request = b"GET / HTTP/1.1\r\nhost: webhook\r\nconnection: close\r\n\r\n";
    let mut answer = Vec::new();
    let asked = stream.write_all(request).await;
    let heard = stream.read_to_end(&mut answer).await;
    serving.abort();
    let answered = String::from_utf8_lossy(&answer).contains("judged");
    assert!(answered || asked.is_err() || heard.is_err(), "{answer:?}");
    answered
}

#[tokio::test]
async fn the_webhook_answers_whom_the_threat_model_says() {
    let (theirs, other) = (issue(), issue());
    let directory = tempfile::tempdir().expect("temporary directory");
    let file = directory.path().join("ca.crt");
    std::fs::write(&file, &theirs.authority).expect("written");
    let server = ApiServer::default();
    let secrets = Api::namespaced(server.client(), "getvpn-system");
    let mut arguments = Arguments::parse_from(["operator"]);
    let open = make(&secrets, &arguments).await.expect("made");
    arguments.webhook_client_authority = Some(file);
    let closed = make(&secrets, &arguments).await.expect("made");

    let rows = threat_model::table(SECTION);
    assert!(rows.len() >= 3, "{} rows", rows.len());
    for (who, told) in rows {
        let shown = match who.as_str() {
            "the API server" => Some(&theirs),
            "somebody with a certificate of another authority" => Some(&other),
            "somebody without a certificate" => None,
            other => panic!("no test case for threat model row `{other}`"),
        };
        let answered = [
            is_answered(&open, shown).await,
            is_answered(&closed, shown).await,
        ];
        assert_eq!(told, answered, "{who}");
    }
}
