//! What the webhook and the enrolment endpoint prove themselves with.
//!
//! One authority for both is in a Secret of the operator's own namespace; each replica issues itself a certificate under
//! it, which is never stored, and a new one long before the old one ends. Members know the authority by what the webhook wrote
//! into their pods. So the one that follows is made in advance, and they know it as well: when the Secret is deleted, it takes
//! the place of the first.

mod authorities;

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

use crate::authority::Purpose;
use crate::cli::Arguments;

/// Life of a certificate.
const LIFE: Duration = Duration::from_secs(30 * 24 * 3600);
/// How often there is a new one.
const RENEWAL: Duration = Duration::from_secs(24 * 3600);
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Serving {
    /// For connections of members.
    pub tls: watch::Receiver<Arc<ServerConfig>>,
    /// For connections of the API server to the webhook.
    pub webhook_tls: watch::Receiver<Arc<ServerConfig>>,
    /// The authority's certificate in PEM, for those who connect.
    pub authority: watch::Receiver<Arc<str>>,
    /// How members know the endpoint.
    pub identity: watch::Receiver<Arc<OperatorIdentity>>,
    /// Whether the installation was made by a version that kept groups to what is admitted from the start.
    pub is_restricted: bool,
}

/// What one look at the Secrets gives.
struct Made {
    tls: Arc<ServerConfig>,
    webhook_tls: Arc<ServerConfig>,
    authority: Arc<str>,
    identity: Arc<OperatorIdentity>,
    is_restricted: bool,
}

/// Waits for the authority, making it if there is none, and renews the certificate as one of `tasks`.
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
    let found = authorities::ensure(secrets).await?;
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

/// Lets in whoever has a certificate of one of the authorities in `file`.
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
    // Who resumes a session is not asked for a certificate again.
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn fingerprint(certificate: &str) -> anyhow::Result<String> {
    let found = pem::certificates(certificate.as_bytes(), "tls.crt")?;
    let first = found.first().context("no certificate")?;
    Ok(runtime::tls::fingerprint(first))
}

#[cfg(test)]
mod tests;
