use super::*;

fn tls_config() -> Arc<rustls::ClientConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    Arc::new(config)
}

#[tokio::test(start_paused = true)]
async fn skips_unresponsive_key_server_before_sending_request() {
    // The kernel completes the TCP handshake for this listener, but the TLS handshake never gets a
    // response.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let silent = listener.local_addr().expect("address").to_string();
    // Bind without listening, so that connections are refused and no other process can take the
    // port.
    let socket = tokio::net::TcpSocket::new_v4().expect("socket");
    let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    socket.bind(any_port).expect("bind");
    let closed = socket.local_addr().expect("address").to_string();
    let client = Client::new(vec![silent, closed.clone()], tls_config())
        .with_connect_timeout(Duration::from_secs(1));
    let error = client
        .evict("group", &EvictRequest { member: "FQDN:m".to_owned() })
        .await
        .expect_err("no key server is reachable");
    // An error for the second address shows that the client moved on after the first address timed
    // out.
    assert!(
        matches!(&error, ClientError::Connect { address, .. } if *address == closed),
        "{error:?}"
    );
}
