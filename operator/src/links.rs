//! Polls the operators of linked clusters, and puts their states into the index. Only the leader
//! does this.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use crds::enrolment::RejectionBody;
use crds::v1alpha1::LinkStatus;
use futures::future::select_ok;
use http::StatusCode;
use operator_core::cluster::links::list_accepted;
use operator_core::link::site_state::{
    Contact, PATH, POD_PORT, POLL_TIMEOUT, SERVER_NAME, SiteRequest, SiteResponse, SiteState,
};
use operator_core::link::{self, REASON_REFUSED};
use runtime::{clock, pem};
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::ca::{is_site_ca, is_usable_trust_bundle};
use crate::context::Context;
use crate::pki::serving_certificates::ServingTls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a response after which a site's endpoints become the last resort.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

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
                tasks.spawn(Poller::new(context.clone(), serving.clone(), name).run())
            });
        }
        index.changed(reads).await;
    }
}

struct Poller {
    context: Context,
    serving: ServingTls,
    /// The name of the link's group.
    name: String,
    revision: String,
    /// The last state, before anything was removed from it.
    received: Option<SiteState>,
    contact: Contact,
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.context.cache.index.update(|index| index.set_contact(&self.name, None));
    }
}

impl Poller {
    fn new(context: Context, serving: ServingTls, name: String) -> Self {
        Self {
            context,
            serving,
            name,
            revision: String::new(),
            received: None,
            contact: Contact::default(),
        }
    }

    async fn run(mut self) {
        let mut responded_at = clock::now();
        let mut routed_at = responded_at;
        loop {
            let started = clock::now();
            let link = self.context.cache.index.read(|view| {
                let mut links = list_accepted(view).into_iter().map(|(_, link)| link);
                links.find(|link| link::group_name(link) == self.name).cloned()
            });
            if let Some(link) = link {
                let result = self.poll(&link).await;
                let now = clock::now();
                let is_known = match result {
                    Ok(is_direct) => {
                        responded_at = now;
                        self.contact.failure = None;
                        self.contact.declared_ca_bundle.clone_from(&link.link.ca_bundle);
                        self.accept_state(&link);
                        // The pods of the other operator come and go, so one failure shows nothing.
                        let has_pods =
                            self.contact.state.as_ref().map(|state| !state.operators.is_empty());
                        if is_direct || has_pods == Some(false) {
                            self.contact.is_routed = Some(true);
                        }
                        if is_direct || has_pods != Some(true) || link.reason == REASON_REFUSED {
                            routed_at = now;
                        } else if now > routed_at + CONTACT_TIMEOUT {
                            self.contact.is_routed = Some(false);
                        }
                        true
                    }
                    Err(error) => {
                        tracing::debug!(
                            link = self.name,
                            error = format!("{error:#}"),
                            "cannot poll a linked site"
                        );
                        routed_at = now;
                        let is_overdue = now > responded_at + CONTACT_TIMEOUT;
                        if is_overdue {
                            self.contact.failure = Some(format!("{error:#}"));
                        }
                        is_overdue
                    }
                };
                if is_known {
                    let contact = Some(self.contact.clone());
                    self.context.cache.index.update(|index| index.set_contact(&self.name, contact));
                }
            }
            tokio::time::sleep_until((started + MIN_POLL_INTERVAL).into()).await;
        }
    }

    /// Waits for the next state. Returns whether a pod of the other operator responded at its own
    /// address, which shows that the pod networks are routed.
    async fn poll(&mut self, link: &LinkStatus) -> anyhow::Result<bool> {
        let pods = self.contact.state.iter().flat_map(|state| &state.operators);
        let pods: Vec<_> = pods.map(|address| SocketAddr::new(*address, POD_PORT)).collect();
        let declared = link.link.addresses.iter().filter_map(|text| text.parse().ok());
        let (stream, is_direct) = match connect_to_any(&pods).await {
            Ok(stream) => (stream, true),
            Err(_) => (connect_to_any(&declared.collect::<Vec<_>>()).await?, false),
        };
        let address = stream.peer_addr()?;
        let credentials = SingleCertAndKey::from(Arc::clone(&self.serving.link_client.borrow()));
        let config = runtime::tls::client_builder(parse_peer_cas(link)?)?
            .with_client_cert_resolver(Arc::new(credentials));
        let request = SiteRequest {
            from: link.site.name.clone(),
            to: link.link.name.clone(),
            revision: self.revision.clone(),
        };
        let exchange = async {
            let name = ServerName::try_from(SERVER_NAME)?;
            let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
            let body = serde_json::to_string(&request)?;
            anyhow::Ok(runtime::http_client::send_request(stream, "POST", PATH, body).await?)
        };
        let response = timeout(POLL_TIMEOUT + RESPONSE_TIMEOUT, exchange).await;
        let response = response.with_context(|| address.to_string())?.context(address)?;
        match response.status() {
            StatusCode::NO_CONTENT => {}
            StatusCode::OK => {
                let response: SiteResponse = serde_json::from_str(response.body())
                    .ok()
                    .with_context(|| format!("{address}: invalid response"))?;
                (self.revision, self.received) = (response.revision, response.state);
            }
            status => {
                let rejection = serde_json::from_str::<RejectionBody>(response.body());
                let message = rejection.map(|body| body.message).unwrap_or_default();
                bail!("{address}: {status}: {:.256}", message.escape_debug().to_string());
            }
        }
        Ok(is_direct)
    }

    /// Members would refuse their whole configuration for an invalid CA.
    fn accept_state(&mut self, link: &LinkStatus) {
        let mut state = self.received.clone();
        self.contact.had_foreign_items = state.as_mut().is_some_and(|state| {
            let domain = link::site_domain(&link.link.name);
            let removed = state.remove_foreign_items(&link::scope(link));
            let registrants =
                state.registrants.take_if(|members| !is_site_ca(&members.ca_bundle, &domain));
            let servers =
                state.key_servers.take_if(|servers| !is_usable_trust_bundle(&servers.ca_bundle));
            if !is_usable_trust_bundle(&state.ca_bundle) {
                state.ca_bundle.clear();
            }
            removed || registrants.is_some() || servers.is_some()
        });
        self.contact.state = state.map(Arc::new);
    }
}

async fn connect_to_any(addresses: &[SocketAddr]) -> anyhow::Result<TcpStream> {
    let first = addresses.first().context("there is no valid address")?;
    let attempts = addresses.iter().map(|address| Box::pin(TcpStream::connect(address)));
    let connected = timeout(CONNECT_TIMEOUT, select_ok(attempts)).await;
    Ok(connected.context(*first)?.context(*first)?.0)
}
