//! Polls the operators of linked clusters, and puts their states into the index. Only the leader
//! does this.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use crds::enrolment::RejectionBody;
use crds::v1alpha1::LinkStatus;
use futures::future::select_ok;
use http::StatusCode;
use operator_core::cluster::links::list_accepted;
use operator_core::link;
use operator_core::link::poller::{Poll, Poller, Reply};
use operator_core::link::site_state::{
    Failure, MAX_RESPONSE_BYTES, PATH, POLL_TIMEOUT, SERVER_NAME, SiteResponse, SiteState,
    UNKNOWN_SITE,
};
use runtime::http_client::send_limited_request;
use runtime::{clock, pem};
use rustls::CertificateError;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::ca::{is_site_ca, is_usable_trust_bundle};
use crate::context::Context;
use crate::pki::serving_certificates::ServingTls;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_RESOLVED_ADDRESSES: usize = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the CAs of the other site's operator.
pub(crate) fn parse_peer_cas(link: &LinkStatus) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let bundle = link.renewed_ca_bundle.as_ref().unwrap_or(&link.link.ca_bundle);
    Ok(pem::parse_certificates(bundle.as_bytes(), "caBundle")?)
}

/// Keeps one task running for each link. Never returns.
pub(crate) async fn poll_sites(context: Context, serving: ServingTls) {
    let index = &context.cache.index;
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<String, AbortHandle>::new();
    loop {
        let (names, reads) = index.track(|view| {
            list_accepted(view).iter().map(|(_, link)| link::group_name(link)).collect::<Vec<_>>()
        });
        for (_, task) in running.extract_if(.., |name, _| !names.contains(name)) {
            task.abort();
        }
        // A task removes its contact as it ends, so it must end before its successor starts.
        while tasks.len() > running.len() {
            tasks.join_next().await;
        }
        for name in names {
            running.entry(name.clone()).or_insert_with(|| {
                tasks.spawn(
                    PollTask { context: context.clone(), serving: serving.clone(), name }.run(),
                )
            });
        }
        index.changed(reads).await;
    }
}

struct PollTask {
    context: Context,
    serving: ServingTls,
    /// The name of the link's group.
    name: String,
}

impl Drop for PollTask {
    fn drop(&mut self) {
        self.context.cache.index.update(|index| index.set_contact(&self.name, None));
    }
}

impl PollTask {
    async fn run(self) {
        let index = &self.context.cache.index;
        let mut poller = Poller::new(clock::now());
        loop {
            let started = clock::now();
            let link = index.read(|view| {
                let mut links = list_accepted(view).into_iter().map(|(_, link)| link);
                links.find(|link| link::group_name(link) == self.name).cloned()
            });
            if let Some(link) = link {
                let result = self.poll(&link, poller.next_poll(&link)).await;
                if let Err(failure) = &result {
                    tracing::debug!(link = self.name, ?failure, "cannot poll a linked site");
                }
                let check = |state: &mut SiteState| remove_invalid_cas(state, &link);
                if let Some(contact) = poller.handle_result(&link, result, check, clock::now()) {
                    index.update(|index| index.set_contact(&self.name, Some(contact.clone())));
                }
            }
            tokio::time::sleep_until((started + MIN_POLL_INTERVAL).into()).await;
        }
    }

    /// Waits for the next state.
    async fn poll(&self, link: &LinkStatus, poll: Poll) -> Result<Reply, Failure> {
        let other = |error: anyhow::Error| Failure::Other(format!("{error:#}"));
        let connector = self.build_connector(link).map_err(other)?;
        let (stream, is_from_pod) = match connect_to_any(&poll.pods).await {
            Ok(stream) => (stream, true),
            Err(_) => (connect_to_any(&poll.addresses).await.map_err(other)?, false),
        };
        let address = stream.peer_addr().map_err(|error| other(error.into()))?;
        let exchange = async {
            let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
            let stream = connector.connect(name, stream).await?;
            let body = serde_json::to_string(&poll.request)?;
            send_limited_request(stream, "POST", PATH, body, MAX_RESPONSE_BYTES).await
        };
        let response = timeout(POLL_TIMEOUT + RESPONSE_TIMEOUT, exchange).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let response = response.map_err(|error| classify_error(address, &error))?;
        let response = match response.status() {
            StatusCode::NO_CONTENT => None,
            StatusCode::OK => {
                let parsed = SiteResponse::parse(response.body().as_bytes());
                Some(parsed.map_err(|problem| Failure::Other(format!("{address}: {problem}")))?)
            }
            status => return Err(classify_rejection(address, status, response.body())),
        };
        Ok(Reply { is_from_pod, response })
    }

    fn build_connector(&self, link: &LinkStatus) -> anyhow::Result<TlsConnector> {
        let credentials = SingleCertAndKey::from(Arc::clone(&self.serving.link_client.borrow()));
        let config = runtime::tls::client_builder(parse_peer_cas(link)?)?
            .with_client_cert_resolver(Arc::new(credentials));
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

fn classify_error(address: SocketAddr, error: &io::Error) -> Failure {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        // All operators' CAs have the same name, so another one shows as a bad signature.
        Some(rustls::Error::InvalidCertificate(
            CertificateError::BadSignature | CertificateError::UnknownIssuer,
        )) => Failure::UnknownPeer(address),
        _ => Failure::Other(format!("{address}: {}", runtime::format_error_chain(error))),
    }
}

fn classify_rejection(address: SocketAddr, status: StatusCode, body: &str) -> Failure {
    let message = match serde_json::from_str::<RejectionBody>(body) {
        Ok(rejection) if rejection.reason == UNKNOWN_SITE => return Failure::UnknownToPeer,
        Ok(rejection) => rejection.message.escape_debug().take(256).collect(),
        Err(_) => String::new(),
    };
    Failure::Other(format!("{address}: {status}: {message}"))
}

/// Members would refuse their whole configuration for an invalid CA.
fn remove_invalid_cas(state: &mut SiteState, link: &LinkStatus) -> bool {
    let domain = link::site_domain(&link.link.name);
    let registrants = state.registrants.take_if(|members| !is_site_ca(&members.ca_bundle, &domain));
    let servers = state.key_servers.take_if(|servers| !is_usable_trust_bundle(&servers.ca_bundle));
    if !is_usable_trust_bundle(&state.ca_bundle) {
        state.ca_bundle.clear();
    }
    registrants.is_some() || servers.is_some()
}

/// Resolves host names at each attempt, because a load balancer's addresses change. All addresses
/// are tried at once, so that a dead one does not use up the time.
async fn connect_to_any(
    addresses: &[impl ToSocketAddrs + Display + Sync],
) -> anyhow::Result<TcpStream> {
    let first = addresses.first().context("there is no address")?;
    let connect = async |address| {
        let resolved = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address)).await??;
        let attempts = resolved.take(MAX_RESOLVED_ADDRESSES).map(TcpStream::connect).map(Box::pin);
        let attempts: Vec<_> = attempts.collect();
        anyhow::ensure!(!attempts.is_empty(), "the name has no address");
        Ok(timeout(CONNECT_TIMEOUT, select_ok(attempts)).await??.0)
    };
    let connected = select_ok(addresses.iter().map(|address| Box::pin(connect(address)))).await;
    Ok(connected.with_context(|| first.to_string())?.0)
}
