//! Mock enrolment endpoint on loopback, with the files that members need to connect to it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use crds::pod as pod_layout;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use runtime::https::{self, DEFAULT_IDLE_TIMEOUT, EndpointLimits};
use runtime::shutdown::Shutdown;
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Serves `router` as `operator.test` with a new CA and writes the enrolment files to `directory`.
/// Returns the CA's fingerprint.
pub(crate) async fn start(directory: &Path, router: Router) -> String {
    let ca_key = KeyPair::generate().expect("a key");
    let mut ca_params = CertificateParams::default();
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let certificate = ca_params.self_signed(&ca_key).expect("signed");
    let issuer = Issuer::new(ca_params, ca_key);
    let key = KeyPair::generate().expect("a key");
    let own = CertificateParams::new(vec!["operator.test".to_owned()]).expect("a name");
    let own = own.signed_by(&key, &issuer).expect("signed");
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let tls = ServerConfig::builder_with_provider(runtime::tls::crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("a version")
        .with_no_client_auth()
        .with_single_cert(vec![own.der().clone()], key.into())
        .expect("a pair");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    for (file, text) in [
        (pod_layout::ENDPOINT_FILE, address.as_str()),
        (pod_layout::SERVER_NAME_FILE, "operator.test"),
        (pod_layout::TRUST_FILE, &certificate.pem()),
        (pod_layout::TOKEN_FILE, "a token"),
    ] {
        std::fs::write(directory.join(file), text).expect("written");
    }
    let endpoint = EndpointLimits {
        name: "stand-in",
        max_connections: 8,
        idle_timeout: DEFAULT_IDLE_TIMEOUT,
        max_connection_age: Duration::from_secs(60),
    };
    tokio::spawn(async move {
        let (_sender, tls) = watch::channel(Arc::new(tls));
        let (_trigger, shutdown) = Shutdown::without_signal_handlers();
        https::serve(endpoint, listener, tls, router, shutdown).await;
    });
    runtime::tls::fingerprint(certificate.der())
}
