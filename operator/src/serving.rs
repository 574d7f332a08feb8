//! TLS serving certificates of the webhook and the enrolment endpoint.
//!
//! Both use one CA, stored in a Secret in the operator's namespace. Each replica issues its own
//! certificate, keeps it only in memory, and renews it long before it expires.
//!
//! Members pin the CA by the fingerprint that the webhook injects into their pods. To allow
//! rotation, the next CA is generated in advance and pinned too. It replaces the current CA when
//! that CA's Secret is deleted.

mod ca_secrets;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use operator_core::injection::OperatorIdentity;
use operator_core::names;
use runtime::pem;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::ca::Purpose;
use crate::cli::Arguments;

/// Lifetime of the serving certificate.
const LIFE: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval at which the serving certificate is renewed.
const RENEWAL: Duration = Duration::from_secs(24 * 3600);
/// Delay before retrying a failed certificate issuance.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Serving {
    /// TLS configuration of the enrolment endpoint.
    pub tls: watch::Receiver<Arc<ServerConfig>>,
    /// TLS configuration of the webhook.
    pub webhook_tls: watch::Receiver<Arc<ServerConfig>>,
    /// The CA certificate that clients must trust, in PEM.
    pub authority: watch::Receiver<Arc<str>>,
    /// The DNS name and CA fingerprints that members use to verify the enrolment endpoint.
    pub identity: watch::Receiver<Arc<OperatorIdentity>>,
    /// Whether the operator was first installed with a version that restricts groups. See
    /// `--restrict-groups`.
    pub is_restricted: bool,
}

/// The TLS configurations and identity built from one read of the CA Secrets.
struct Made {
    tls: Arc<ServerConfig>,
    webhook_tls: Arc<ServerConfig>,
    authority: Arc<str>,
    identity: Arc<OperatorIdentity>,
    is_restricted: bool,
}

/// Loads or creates the serving CA, issues the first certificate, and spawns a renewal task on
/// `tasks`.
pub async fn start(client: &Client, arguments: &Arguments, tasks: &mut JoinSet<()>) -> Serving {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &arguments.namespace);
    let arguments = arguments.clone();
    let first = again(&secrets, &arguments).await;
    let (tls_sender, tls) = watch::channel(first.tls);
    let (webhook_sender, webhook_tls) = watch::channel(first.webhook_tls);
    let (authority_sender, authority) = watch::channel(first.authority);
    let (identity_sender, identity) = watch::channel(first.identity);
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(RENEWAL).await;
            let made = again(&secrets, &arguments).await;
            tls_sender.send_replace(made.tls);
            webhook_sender.send_replace(made.webhook_tls);
            identity_sender.send_replace(made.identity);
            authority_sender.send_if_modified(|held| {
                let differs = *held != made.authority;
                *held = made.authority;
                differs
            });
        }
    });
    Serving {
        tls,
        webhook_tls,
        authority,
        identity,
        is_restricted: first.is_restricted,
    }
}

async fn again(secrets: &Api<Secret>, arguments: &Arguments) -> Made {
    loop {
        match make(secrets, arguments).await {
            Ok(made) => return made,
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot create the certificate of the webhook and the enrolment endpoint; retrying"
                );
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

async fn make(secrets: &Api<Secret>, arguments: &Arguments) -> anyhow::Result<Made> {
    let found = ca_secrets::ensure(secrets).await?;
    let authority = found.present;
    let name = names::service_host(names::ENROLMENT_SERVICE, &arguments.namespace);
    let webhook = names::service_host(names::WEBHOOK_SERVICE, &arguments.namespace);
    let dns_names = vec![name.clone(), webhook];
    let (chain, key) = authority.certify_operator(dns_names, Purpose::Server, LIFE)?;
    let tls = ServerConfig::builder_with_provider(runtime::tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), key.clone_key())?;
    let tls = Arc::new(tls);
    let webhook_tls = match &arguments.webhook_client_authority {
        Some(file) => Arc::new(for_clients_of(file, chain, key)?),
        None => Arc::clone(&tls),
    };
    let identity = OperatorIdentity {
        name,
        authorities: [authority.certificate(), &found.next]
            .into_iter()
            .map(fingerprint)
            .collect::<anyhow::Result<_>>()?,
    };
    Ok(Made {
        tls,
        webhook_tls,
        authority: Arc::from(authority.certificate()),
        identity: Arc::new(identity),
        is_restricted: found.is_restricted,
    })
}

/// Builds a TLS server configuration that requires a client certificate from one of the CAs in
/// `file`.
fn for_clients_of(
    file: &Path,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> anyhow::Result<ServerConfig> {
    let named = || format!("--webhook-client-authority {}", file.display());
    let authorities = pem::read_certificates(file).with_context(named)?;
    let roots = runtime::tls::roots(authorities).with_context(named)?;
    let provider = runtime::tls::provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .with_context(named)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    // Disable session tickets, because a resumed session skips client certificate verification.
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn fingerprint(certificate: &str) -> anyhow::Result<String> {
    let found = pem::certificates(certificate.as_bytes(), "tls.crt")?;
    let first = found
        .first()
        .context("the CA bundle contains no certificate")?;
    Ok(runtime::tls::fingerprint(first))
}

#[cfg(test)]
mod tests;
