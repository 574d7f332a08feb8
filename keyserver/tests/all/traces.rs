//! Tests of the OpenTelemetry traces that a key server process exports.

use std::sync::Arc;
use std::time::Duration;

use crate::support::cluster::{Authority, PATIENCE};
use crate::support::member::Member;
use crate::support::process::{Processes, serve_voice};
use crate::support::within;
use crds::admin::request::RekeyRequest;
use nix::sys::signal::Signal;
use runtime::tls::TlsFiles;
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use test_support::collector::{Collector, failure, stated};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

const KEY: [u8; 32] = [0x0c; 32];

#[tokio::test]
async fn registrations_and_rekeys_are_traced_with_their_parts_and_reasons() {
    let mut collector = Collector::start();
    let mut servers = Processes::prepare(1);
    servers.set_variable("OTEL_EXPORTER_OTLP_ENDPOINT", collector.address.as_str());
    servers.set_variable("OTEL_SERVICE_NAME", "keys");
    servers.set_variable("OTEL_BSP_SCHEDULE_DELAY", "50");
    let client = serve_voice(&mut servers).await;

    let mut stranger = Member::new().await;
    stranger.register("m-2.member.getvpn", &KEY, 8, servers.ike(0));
    stranger
        .until("it is refused", |member| member.failure.is_some())
        .await;
    let refused = collector.span("registration", "refused");
    assert_eq!(stated(&refused, "getvpn.cause"), "group_not_found");
    assert_eq!(
        stated(&refused, "getvpn.identity"),
        "FQDN:m-2.member.getvpn"
    );
    assert_eq!(failure(&refused), "there is no such group");
    assert!(collector.parts(&refused).is_empty(), "nothing to commit");

    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &KEY, 7, servers.ike(0));
    member
        .until("it is registered", |member| member.registrations == 1)
        .await;
    let granted = collector.span("registration", "granted");
    assert_eq!(stated(&granted, "getvpn.group"), "voice");
    assert_eq!(
        stated(&granted, "getvpn.identity"),
        "FQDN:m-1.member.getvpn"
    );
    assert!(stated(&granted, "getvpn.remote").starts_with("127.0.0.1:"));
    assert_eq!(failure(&granted), "");
    let names = |parts: Vec<&test_support::collector::Span>| -> Vec<String> {
        parts.iter().map(|part| part.name.clone()).collect()
    };
    assert_eq!(names(collector.parts(&granted)), ["commit"]);

    client
        .rekey("voice", &RekeyRequest::default())
        .await
        .expect("committed");
    member
        .until("it has the rekey", |member| member.rekeys.len() == 1)
        .await;
    let rekey = collector.span("rekey", "acknowledged");
    for (attribute, value) in [
        ("getvpn.group", "voice"),
        ("getvpn.reason", "Triggered"),
        ("getvpn.message_id", &member.rekeys[0].to_string()),
        ("getvpn.addressed", "1"),
        ("getvpn.silent", "0"),
    ] {
        assert_eq!(stated(&rekey, attribute), value, "{attribute}");
    }
    assert_eq!(names(collector.parts(&rekey)), ["commit", "delivery"]);

    assert!(collector.services.iter().eq(["keys"]));
    for octets in &collector.octets {
        let key = octets.windows(KEY.len()).any(|window| window == KEY);
        assert!(!key, "a key is in a trace");
    }
}

/// Starts a TLS proxy in front of `collector` with the given credentials, and returns its URL.
async fn over_tls(collector: &Collector, files: &TlsFiles) -> String {
    let certificate = CertificateDer::from_pem_file(&files.certificate).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
    let config = ServerConfig::builder_with_provider(runtime::tls::provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .expect("a pair");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let behind = collector.address.trim_start_matches("http://").to_owned();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.expect("accepted");
            let (acceptor, behind) = (acceptor.clone(), behind.clone());
            tokio::spawn(async move {
                let mut outside = acceptor.accept(stream).await.expect("trusted");
                let mut inside = TcpStream::connect(behind).await.expect("the collector");
                let _ = copy_bidirectional(&mut outside, &mut inside).await;
            });
        }
    });
    format!("https://localhost:{port}")
}

// Waiting for the collector blocks a thread, so the TLS proxy needs a multi-threaded runtime.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collector_over_tls_is_trusted_by_the_file_of_authorities() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let authority = Authority::new(directory.path());
    let mut collector = Collector::start();
    let address = over_tls(&collector, &authority.issue("collector")).await;
    let authorities = directory.path().join("ca.pem");
    let mut servers = Processes::prepare(1);
    servers.set_variable("OTEL_EXPORTER_OTLP_ENDPOINT", address);
    servers.set_variable("SSL_CERT_FILE", authorities.display().to_string());
    servers.set_variable("OTEL_BSP_SCHEDULE_DELAY", "50");
    servers.start(0);
    servers.ready(0).await;
    let mut stranger = Member::new().await;
    stranger.register("m-1.member.getvpn", &KEY, 8, servers.ike(0));
    stranger
        .until("it is refused", |member| member.failure.is_some())
        .await;
    let refused = collector.span("registration", "refused");
    assert_eq!(failure(&refused), "there is no such group");
}

#[tokio::test]
async fn a_collector_that_never_answers_does_not_delay_the_end() {
    // Allow one second for flushing traces, plus the normal shutdown time.
    within(Duration::from_secs(4), async || {
        // This collector accepts connections but never reads from them.
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = silent.local_addr().expect("bound");
        let mut servers = Processes::prepare(1);
        servers.set_variable("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{address}"));
        servers.set_variable("OTEL_BSP_SCHEDULE_DELAY", "50");
        servers.start(0);
        servers.ready(0).await;
        let mut stranger = Member::new().await;
        stranger.register("m-1.member.getvpn", &KEY, 8, servers.ike(0));
        stranger
            .until("it is refused", |member| member.failure.is_some())
            .await;
        let asked = tokio::time::timeout(PATIENCE, silent.accept()).await;
        let _connection = asked
            .expect("the exporter connects in time")
            .expect("accepted");
        let begun = runtime::clock::now();
        assert!(servers.end(0, Signal::SIGTERM).success());
        runtime::clock::now().duration_since(begun)
    })
    .await;
}
