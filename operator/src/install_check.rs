//! The `operator check` subcommand, which `helm test` runs to verify an installation.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use operator_core::objects::names;
use operator_core::pods::injection::WEBHOOK_CONFIGURATIONS;
use operator_core::rbac;
use runtime::pem;
use runtime::standard_output::print_output;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::cli::{Arguments, FeatureToggle};

/// Timeout of one check, including retries. A fresh installation may need several seconds to become
/// ready.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Ports of the webhook and enrolment Services. They must match the Helm chart.
const WEBHOOK_PORT: u16 = 443;
const ENROLMENT_PORT: u16 = 10251;
const API_VERSION: &str = "getvpn.dev/v1alpha1";

/// Checks each component installed in the operator's namespace and prints one result line per
/// check. Fails if a component is missing or does not respond within 20 seconds.
pub async fn run(client: &Client, arguments: &Arguments) -> anyhow::Result<()> {
    let installation = InstallationChecker { client, namespace: &arguments.namespace };
    let mut failed = 0_u32;
    let mut report = |description: &str, outcome: anyhow::Result<()>| match outcome {
        Ok(()) => print_output(format_args!("ok      {description}\n")),
        Err(error) => {
            failed = failed.saturating_add(1);
            print_output(format_args!("FAILED  {description}: {error:#}\n"))
        }
    };
    let resources = retry_until_timeout(|| installation.check_crds()).await;
    report("the API server serves the three resources", resources)?;
    if arguments.webhook == FeatureToggle::Enabled {
        let trusted = retry_until_timeout(|| installation.check_webhook_ca_bundle()).await;
        report("the API server trusts the webhook", trusted)?;
        let reachable = retry_until_timeout(|| {
            installation.check_tls_endpoint(names::WEBHOOK_SERVICE, WEBHOOK_PORT)
        })
        .await;
        report("the webhook answers", reachable)?;
    }
    if arguments.enrolment == FeatureToggle::Enabled {
        let reachable = retry_until_timeout(|| {
            installation.check_tls_endpoint(names::ENROLMENT_SERVICE, ENROLMENT_PORT)
        })
        .await;
        report("the enrolment endpoint answers", reachable)?;
    }
    if failed > 0 {
        bail!("{failed} installation checks failed");
    }
    Ok(())
}

/// Retries `check` until it succeeds or `CHECK_TIMEOUT` expires.
async fn retry_until_timeout<F: Future<Output = anyhow::Result<()>>>(
    check: impl Fn() -> F,
) -> anyhow::Result<()> {
    let mut last_error = String::from("timed out without a response");
    let deadline = runtime::clock::now() + CHECK_TIMEOUT;
    loop {
        match tokio::time::timeout_at(deadline.into(), check()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => last_error = format!("{error:#}"),
            Err(_) => bail!("{last_error}"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

struct InstallationChecker<'a> {
    client: &'a Client,
    namespace: &'a str,
}

impl InstallationChecker<'_> {
    async fn check_crds(&self) -> anyhow::Result<()> {
        let served =
            self.client.list_api_group_resources(API_VERSION).await.with_context(|| {
                format!("{API_VERSION} is not served; install the chart `getvpn-crds`")
            })?;
        for plural in ["getvpngroups", "securityassociations", "groupmembers"] {
            if !served.resources.iter().any(|it| it.name == plural) {
                bail!(
                    "{API_VERSION} has no `{plural}` resource; install the chart `getvpn-crds` at the same version as the operator"
                );
            }
        }
        Ok(())
    }

    /// Reads the CA bundle of the operator's endpoints, in PEM.
    async fn read_ca_bundle(&self) -> anyhow::Result<Vec<u8>> {
        let name = rbac::SERVING_CERT_SECRET_NAME;
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), self.namespace);
        let secret = secrets.get(name).await.with_context(|| {
            format!("cannot read Secret {}/{name}; is the operator running?", self.namespace)
        })?;
        let certificate = secret.data.unwrap_or_default().remove("ca.crt");
        let missing = || format!("Secret {}/{name} has no `ca.crt`", self.namespace);
        Ok(certificate.with_context(missing)?.0)
    }

    async fn check_webhook_ca_bundle(&self) -> anyhow::Result<()> {
        let ca_bundle = self.read_ca_bundle().await?;
        let api: Api<MutatingWebhookConfiguration> = Api::all(self.client.clone());
        for name in WEBHOOK_CONFIGURATIONS {
            let found = api
                .get(name)
                .await
                .with_context(|| format!("cannot read MutatingWebhookConfiguration {name}"))?;
            for webhook in found.webhooks.unwrap_or_default() {
                let bundle = webhook.client_config.ca_bundle;
                if bundle.is_none_or(|bundle| bundle.0 != ca_bundle) {
                    bail!(
                        "`caBundle` of webhook {} in MutatingWebhookConfiguration {name} does not match the operator's CA; is the operator running?",
                        webhook.name
                    );
                }
            }
        }
        Ok(())
    }

    /// Checks that the Service accepts a TLS connection and presents a certificate from the
    /// operator's CA.
    async fn check_tls_endpoint(&self, service: &str, port: u16) -> anyhow::Result<()> {
        let host = names::service_host(service, self.namespace);
        let trusted = pem::parse_certificates(&self.read_ca_bundle().await?, "ca.crt")?;
        let config = runtime::tls::client_builder(trusted)?.with_no_client_auth();
        let address = format!("{host}:{port}");
        let stream = TcpStream::connect(&address)
            .await
            .with_context(|| format!("cannot connect to {address}"))?;
        TlsConnector::from(Arc::new(config))
            .connect(ServerName::try_from(host)?, stream)
            .await
            .with_context(|| format!("TLS handshake with {address} failed; expected a certificate from the operator's CA"))?;
        Ok(())
    }
}
