//! TLS serving certificates of the webhook and the enrolment endpoint.
//!
//! Both endpoints share one CA, which is stored in a Secret in the operator's namespace. Each
//! operator replica issues its own certificate, keeps it only in memory, and renews it before it
//! expires.
//!
//! The webhook injects the CA's fingerprint into pods, and members pin that fingerprint. Members
//! also pin a standby CA, called the next CA. If the current CA's Secret is deleted, the operator
//! switches to the next CA.

mod any_client;
mod ca_secrets;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use operator_core::link::site_state;
use operator_core::objects::names;
use operator_core::pods::injection::OperatorIdentity;
use runtime::pem;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::ca::CertificateUsage;
use crate::cli::Arguments;
use any_client::AnyClient;

/// Lifetime of the serving certificate.
const CERT_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval at which the serving certificate is renewed.
const CERT_RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Delay before retrying a failed certificate issuance.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct ServingTls {
    /// TLS configuration of the enrolment endpoint.
    pub enrolment_tls: watch::Receiver<Arc<ServerConfig>>,
    /// TLS configuration of the endpoint for hosts and linked clusters.
    pub external_tls: watch::Receiver<Arc<ServerConfig>>,
    /// The client certificate with which this operator polls linked clusters.
    pub link_client: watch::Receiver<Arc<CertifiedKey>>,
    /// TLS configuration of the webhook.
    pub webhook_tls: watch::Receiver<Arc<ServerConfig>>,
    /// The CA certificate that clients must trust, in PEM.
    pub ca_bundle: watch::Receiver<Arc<str>>,
    /// The DNS name and CA fingerprints that members use to verify the enrolment endpoint.
    pub identity: watch::Receiver<Arc<OperatorIdentity>>,
    /// Whether groups with unsafe key server settings are rejected by default
    /// (`--restrict-groups`). False for installations that predate the flag.
    pub is_restricted: bool,
}

/// A snapshot of the operator's TLS server configurations, CA bundle and identity.
struct ServingCredentials {
    enrolment_tls: Arc<ServerConfig>,
    external_tls: Arc<ServerConfig>,
    link_client: Arc<CertifiedKey>,
    webhook_tls: Arc<ServerConfig>,
    ca_bundle: Arc<str>,
    identity: Arc<OperatorIdentity>,
    is_restricted: bool,
}

/// Loads or creates the serving CA, issues the first certificate, and spawns a renewal task on
/// `tasks`.
pub async fn start(client: &Client, arguments: &Arguments, tasks: &mut JoinSet<()>) -> ServingTls {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &arguments.namespace);
    let arguments = arguments.clone();
    let first = issue_credentials_with_retry(&secrets, &arguments).await;
    let (tls_sender, enrolment_tls) = watch::channel(first.enrolment_tls);
    let (external_sender, external_tls) = watch::channel(first.external_tls);
    let (client_sender, link_client) = watch::channel(first.link_client);
    let (webhook_sender, webhook_tls) = watch::channel(first.webhook_tls);
    let (ca_bundle_sender, ca_bundle) = watch::channel(first.ca_bundle);
    let (identity_sender, identity) = watch::channel(first.identity);
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(CERT_RENEWAL_INTERVAL).await;
            let credentials = issue_credentials_with_retry(&secrets, &arguments).await;
            tls_sender.send_replace(credentials.enrolment_tls);
            external_sender.send_replace(credentials.external_tls);
            client_sender.send_replace(credentials.link_client);
            webhook_sender.send_replace(credentials.webhook_tls);
            identity_sender.send_replace(credentials.identity);
            ca_bundle_sender.send_if_modified(|current| {
                let differs = *current != credentials.ca_bundle;
                *current = credentials.ca_bundle;
                differs
            });
        }
    });
    ServingTls {
        enrolment_tls,
        external_tls,
        link_client,
        webhook_tls,
        ca_bundle,
        identity,
        is_restricted: first.is_restricted,
    }
}

async fn issue_credentials_with_retry(
    secrets: &Api<Secret>,
    arguments: &Arguments,
) -> ServingCredentials {
    loop {
        match issue_credentials(secrets, arguments).await {
            Ok(credentials) => return credentials,
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot create the certificate of the webhook and the enrolment endpoint; retrying"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn issue_credentials(
    secrets: &Api<Secret>,
    arguments: &Arguments,
) -> anyhow::Result<ServingCredentials> {
    let cas = ca_secrets::load_or_create_cas(secrets).await?;
    let ca = cas.current;
    let name = names::service_host(names::ENROLMENT_SERVICE, &arguments.namespace);
    let webhook = names::service_host(names::WEBHOOK_SERVICE, &arguments.namespace);
    let dns_names = vec![name.clone(), webhook, site_state::SERVER_NAME.to_owned()];
    let (chain, key) =
        ca.issue_operator_certificate(dns_names, CertificateUsage::Server, CERT_LIFETIME)?;
    let enrolment_tls = ServerConfig::builder_with_provider(runtime::tls::crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), key.clone_key())?;
    let enrolment_tls = Arc::new(enrolment_tls);
    let provider = runtime::tls::crypto_provider();
    let external_tls = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(AnyClient(provider.clone())))
        .with_single_cert(chain.clone(), key.clone_key())?;
    let external_tls = Arc::new(external_tls);
    let (client_chain, client_key) =
        ca.issue_operator_certificate(Vec::new(), CertificateUsage::Client, CERT_LIFETIME)?;
    let link_client = Arc::new(CertifiedKey::from_der(client_chain, client_key, &provider)?);
    let webhook_tls = match &arguments.webhook_client_authority {
        Some(file) => Arc::new(build_mutual_tls_config(file, chain, key)?),
        None => Arc::clone(&enrolment_tls),
    };
    let identity = OperatorIdentity {
        ca_bundle: [ca.certificate(), &cas.next].join("\n"),
        name,
        ca_fingerprints: [ca.certificate(), &cas.next]
            .into_iter()
            .map(compute_certificate_fingerprint)
            .collect::<anyhow::Result<_>>()?,
    };
    Ok(ServingCredentials {
        enrolment_tls,
        external_tls,
        link_client,
        webhook_tls,
        ca_bundle: Arc::from(ca.certificate()),
        identity: Arc::new(identity),
        is_restricted: cas.is_restricted,
    })
}

/// Builds a TLS server configuration that requires a client certificate from one of the CAs in
/// `file`.
fn build_mutual_tls_config(
    file: &Path,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> anyhow::Result<ServerConfig> {
    let flag_context = || format!("--webhook-client-authority {}", file.display());
    let client_cas = pem::read_certificates(file).with_context(flag_context)?;
    let roots = runtime::tls::build_root_store(client_cas).with_context(flag_context)?;
    let provider = runtime::tls::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .with_context(flag_context)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    // Disable session tickets, because a resumed session skips client certificate verification.
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn compute_certificate_fingerprint(certificate: &str) -> anyhow::Result<String> {
    let found = pem::parse_certificates(certificate.as_bytes(), "tls.crt")?;
    let first = found
        .first()
        .context("cannot compute the CA fingerprint: the CA bundle contains no certificate")?;
    Ok(runtime::tls::fingerprint(first))
}

#[cfg(test)]
mod tests;
