//! Tests of the OpenTelemetry traces that a key server process exports.

use std::sync::Arc;

use crds::admin::request::RekeyRequest;
use key_servers::ca::TestCa;
use key_servers::member::Member;
use key_servers::process::{Processes, start_with_voice_group};
use key_servers::waiting::wait_until;
use nix::sys::signal::Signal;
use runtime::tls::TlsFiles;
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use test_support::collector::{Collector, span_attribute, span_error};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

const KEY: [u8; 32] = [0x0c; 32];

#[tokio::test]
async fn registrations_and_rekeys_are_traced_with_child_spans_and_reasons() {
    let mut collector = Collector::start();
    let mut servers = Processes::prepare(1);
    servers.set_env("OTEL_EXPORTER_OTLP_ENDPOINT", collector.address.as_str());
    servers.set_env("OTEL_SERVICE_NAME", "keys");
    servers.set_env("OTEL_BSP_SCHEDULE_DELAY", "50");
    let client = start_with_voice_group(&mut servers).await;

    let mut rejected_member = Member::new().await;
    rejected_member.register("m-2.member.getvpn", &KEY, 8, servers.ike_address(0));
    rejected_member.run_until("it is refused", |member| member.has_failed()).await;
    let rejected = collector.wait_for_span("registration", "refused");
    assert_eq!(span_attribute(&rejected, "getvpn.cause"), "group_not_found");
    assert_eq!(span_attribute(&rejected, "getvpn.identity"), "FQDN:m-2.member.getvpn");
    assert_eq!(span_error(&rejected), "there is no such group");
    assert!(collector.child_spans(&rejected).is_empty(), "nothing to commit");

    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &KEY, 7, servers.ike_address(0));
    member.run_until("it is registered", |member| member.registrations == 1).await;
    let granted = collector.wait_for_span("registration", "granted");
    assert_eq!(span_attribute(&granted, "getvpn.group"), "voice");
    assert_eq!(span_attribute(&granted, "getvpn.identity"), "FQDN:m-1.member.getvpn");
    assert!(span_attribute(&granted, "getvpn.remote").starts_with("127.0.0.1:"));
    assert_eq!(span_error(&granted), "");
    let names = |parts: Vec<&test_support::collector::Span>| -> Vec<String> {
        parts.iter().map(|part| part.name.clone()).collect()
    };
    assert_eq!(names(collector.child_spans(&granted)), ["commit"]);

    client.rekey("voice", &RekeyRequest::default()).await.expect("committed");
    member.run_until("it has the rekey", |member| member.rekeys.len() == 1).await;
    let rekey = collector.wait_for_span("rekey", "acknowledged");
    for (attribute, value) in [
        ("getvpn.group", "voice"),
        ("getvpn.reason", "Triggered"),
        ("getvpn.message_id", &member.rekeys[0].to_string()),
        ("getvpn.addressed", "1"),
        ("getvpn.silent", "0"),
    ] {
        assert_eq!(span_attribute(&rekey, attribute), value, "{attribute}");
    }
    assert_eq!(names(collector.child_spans(&rekey)), ["commit", "delivery"]);

    assert!(collector.services.iter().eq(["keys"]));
    for bytes in &collector.raw_requests {
        let key = bytes.windows(KEY.len()).any(|window| window == KEY);
        assert!(!key, "a key is in a trace");
    }
}

/// Starts a TLS proxy in front of `collector` with the given credentials, and returns its URL.
async fn start_tls_proxy(collector: &Collector, files: &TlsFiles) -> String {
    let certificate = CertificateDer::from_pem_file(&files.certificate).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(&files.key).expect("a key");
    let config = ServerConfig::builder_with_provider(runtime::tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .expect("a pair");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let backend = collector.address.trim_start_matches("http://").to_owned();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.expect("accepted");
            let acceptor = acceptor.clone();
            let backend = backend.clone();
            tokio::spawn(async move {
                let mut outside = acceptor.accept(stream).await.expect("trusted");
                let mut inside = TcpStream::connect(backend).await.expect("the collector");
                let _ = copy_bidirectional(&mut outside, &mut inside).await;
            });
        }
    });
    format!("https://localhost:{port}")
}

// Waiting for the collector blocks a thread, so the TLS proxy needs a multi-threaded runtime.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_collector_is_verified_with_ssl_cert_file() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let ca = TestCa::new(directory.path());
    let mut collector = Collector::start();
    let address = start_tls_proxy(&collector, &ca.issue("collector")).await;
    let ca_bundle = directory.path().join("ca.pem");
    let mut servers = Processes::prepare(1);
    servers.set_env("OTEL_EXPORTER_OTLP_ENDPOINT", address);
    servers.set_env("SSL_CERT_FILE", ca_bundle.display().to_string());
    servers.set_env("OTEL_BSP_SCHEDULE_DELAY", "50");
    servers.start(0);
    servers.wait_until_ready(0).await;
    let mut rejected_member = Member::new().await;
    rejected_member.register("m-1.member.getvpn", &KEY, 8, servers.ike_address(0));
    rejected_member.run_until("it is refused", |member| member.has_failed()).await;
    let rejected = collector.wait_for_span("registration", "refused");
    assert_eq!(span_error(&rejected), "there is no such group");
}

#[tokio::test]
async fn unresponsive_collector_does_not_delay_shutdown() {
    const SPAN_COUNT: usize = 12;
    // This collector accepts connections but never reads from them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    silent.set_nonblocking(true).expect("non-blocking mode is set");
    let address = silent.local_addr().expect("bound");
    let mut servers = Processes::prepare(1);
    servers.set_env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{address}"));
    servers.set_env("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1");
    servers.start(0);
    servers.wait_until_ready(0).await;
    for _ in 0..SPAN_COUNT {
        let mut rejected_member = Member::new().await;
        rejected_member.register("m-1.member.getvpn", &KEY, 8, servers.ike_address(0));
        rejected_member.run_until("it is refused", |member| member.has_failed()).await;
    }
    let _connection = wait_until("the exporter connects", || silent.accept().ok()).await;
    servers.signal(0, Signal::SIGTERM);
    assert!(servers.wait_for_exit(0).await.success());
    // Each span has its own connection. A shutdown that waited would have attempted all of them.
    let attempts = 1 + silent.incoming().map_while(Result::ok).count();
    assert!(attempts < SPAN_COUNT, "{attempts} export attempts");
}
