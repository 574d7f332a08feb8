//! Manages the two CAs of each group and issues certificates.
//!
//! The TLS CA certifies key servers and their administrators. The IKE CA certifies members and key
//! servers, unless the group brings its own CA for that.
//!
//! Both CA keys are stored in one Secret in the operator's namespace. Permission to read Secrets in
//! the group's namespace is therefore not enough to obtain the keys and issue certificates.

mod inspect;
mod issue;
mod issuers;
mod site;
mod user_ca;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::{AuthenticationMode, CertificateIssuer, GetVpnGroup};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use operator_core::key_server::build::secrets::TLS_CA_BUNDLE_FILE;
use operator_core::objects::{labels, names};
use runtime::{pem, text};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

pub use inspect::inspect_certificate;
pub use issue::{
    Ca, CertificateUsage, IssuanceError, IssuedCertificate, Subject, parse_csr_dns_name,
};
pub(crate) use site::{is_site_ca, is_usable_trust_bundle};

/// Maximum lifetime of a member certificate, in seconds.
const MAX_MEMBER_CERTIFICATE_LIFETIME_SECONDS: u64 = 7 * 24 * 3600;
/// Limits the rate of renewals just before a CA expires.
const MIN_RENEWAL_SECONDS: u64 = 10;

/// An error from loading a group's CAs or issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The operator has not created the group's CAs yet.
    #[error(
        "the CAs of group `{0}` do not exist yet; wait for the operator to reconcile the group"
    )]
    NotCreated(String),
    /// The group's authentication settings do not let the operator issue member certificates.
    #[error(
        "cannot issue a member certificate: group `{0}` does not use operator-issued certificates"
    )]
    IssuanceDisabled(String),
    /// The user-provided Secret with the key server certificate is missing or has no valid
    /// `ca.crt`.
    #[error(
        "Secret `{0}` is missing or has no valid `ca.crt`; store the PEM CA bundle for the key server certificate in that entry"
    )]
    InvalidUserSecret(String),
    #[error("Secret `{secret}` of `caSecretRef` {problem}")]
    InvalidUserCa { secret: String, problem: String },
    #[error("the CA of group `{0}` has expired; renew it")]
    Expired(String),
    /// The CA Secret exists, but its content is invalid.
    #[error(
        "Secret `{secret}` in the operator's namespace cannot be used: {cause}; restore the Secret, or delete it to generate new CAs"
    )]
    InvalidCaSecret { secret: String, cause: String },
    #[error(transparent)]
    Kubernetes(#[from] kube::Error),
    /// The CSR is invalid, or generating the certificate failed.
    #[error(transparent)]
    Issue(#[from] IssuanceError),
}

/// The TLS CA and the IKE CA of one group.
pub struct GroupCas {
    /// CA for TLS between key servers, the operator and administrators.
    pub tls: Ca,
    /// The operator's own CA for IKE. [`CaStore::ike_issuers`] has the ones in use.
    ike: Arc<Ca>,
}

/// A certificate issued to a member, with its trust anchors and renewal time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberCertificate {
    /// The member's certificate, in PEM.
    pub chain: String,
    /// CA bundle for verifying the group's key servers, in PEM.
    pub ca_bundle: String,
    /// Lifetime of the certificate, in seconds.
    pub valid_seconds: u64,
    /// Seconds after which the member should renew the certificate.
    pub renew_after_seconds: u64,
}

/// Parsed CAs, with the UID and resource version of the Secret they came from.
struct CachedCas {
    uid: Option<String>,
    version: Option<String>,
    cas: Arc<GroupCas>,
}

/// Parsed CAs, keyed by namespace and group name.
type CaCache = HashMap<(String, String), CachedCas>;

/// A store that loads, creates and caches each group's CAs.
///
/// Every lookup fetches the CA Secret, because another operator replica may have replaced the
/// Secret. That happens when a group is recreated. The cache only avoids parsing an unchanged
/// Secret again.
#[derive(Clone)]
pub struct CaStore {
    client: Client,
    secrets: Api<Secret>,
    cache: Arc<Mutex<CaCache>>,
    /// Zero, except in tests.
    clock_offset: Duration,
}

impl CaStore {
    /// Creates a store for the CA Secrets in `namespace`, the operator's own namespace.
    pub fn new(client: Client, namespace: &str) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), namespace),
            client,
            cache: Arc::default(),
            clock_offset: Duration::ZERO,
        }
    }

    fn now(&self) -> Duration {
        runtime::clock::since_epoch() + self.clock_offset
    }

    /// Returns the CAs of a group. Fails with [`CaError::NotCreated`] if they do not exist yet.
    pub async fn get(&self, namespace: &str, group: &str) -> Result<Arc<GroupCas>, CaError> {
        let key = (namespace.to_owned(), group.to_owned());
        let name = names::ca_secret_name(namespace, group);
        let found = self.secrets.get_opt(&name).await?;
        let mut cache = self.cache.lock().await;
        let Some(secret) = found else {
            cache.remove(&key);
            return Err(CaError::NotCreated(group.to_owned()));
        };
        if let Some(cached) = cache.get(&key)
            && cached.uid == secret.uid()
            && cached.version == secret.resource_version()
        {
            return Ok(cached.cas.clone());
        }
        let cas = Arc::new(parse_ca_secret(&name, &secret)?);
        let cached =
            CachedCas { uid: secret.uid(), version: secret.resource_version(), cas: cas.clone() };
        cache.insert(key, cached);
        Ok(cas)
    }

    /// Returns the CAs of a group, creating them if they do not exist.
    pub async fn get_or_create(
        &self,
        namespace: &str,
        group: &str,
    ) -> Result<Arc<GroupCas>, CaError> {
        match self.get(namespace, group).await {
            Err(CaError::NotCreated(_)) => {}
            other => return other,
        }
        let secret = generate_ca_secret(namespace, group)?;
        match self.secrets.create(&PostParams::default(), &secret).await {
            Ok(_) => {}
            // Ignore the conflict: another operator replica created the CA Secret first.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(error.into()),
        }
        self.get(namespace, group).await
    }

    /// Deletes the Secrets with a group's CAs. An unrelated Secret with the same name is left
    /// untouched.
    pub async fn delete(&self, namespace: &str, group: &str) -> Result<(), CaError> {
        for name in
            [names::issuers_secret_name(namespace, group), names::ca_secret_name(namespace, group)]
        {
            let Some(secret) = self.secrets.get_opt(&name).await? else {
                continue;
            };
            // A manually restored Secret may have lost its `type`.
            if matches!(secret.type_.as_deref(), Some(CA_SECRET_TYPE | issuers::SECRET_TYPE))
                || parse_ca_secret(&name, &secret).is_ok()
            {
                let parameters = DeleteParams::default().preconditions(Preconditions {
                    uid: secret.uid(),
                    resource_version: secret.resource_version(),
                });
                match self.secrets.delete(&name, &parameters).await {
                    Err(kube::Error::Api(status)) if status.code == 404 => {}
                    result => _ = result?,
                }
            } else {
                tracing::warn!(
                    secret = name,
                    "not deleting Secret: it has the name of a group's CA Secret but contains no CAs"
                );
            }
        }
        Ok(())
    }

    /// Reads `ca.crt` from the user-provided Secret that holds the key server certificate. Returns
    /// PEM with a trailing newline.
    pub async fn read_user_ca_bundle(
        &self,
        namespace: &str,
        secret: &str,
    ) -> Result<String, CaError> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let found = secrets.get_opt(secret).await?;
        let mut data = found.and_then(|found| found.data).unwrap_or_default();
        let ca_bundle = data.remove(TLS_CA_BUNDLE_FILE);
        for value in data.into_values() {
            drop(Zeroizing::new(value.0));
        }
        ca_bundle
            .filter(|ca_bundle| pem::parse_certificates(&ca_bundle.0, TLS_CA_BUNDLE_FILE).is_ok())
            .map(|ca_bundle| format!("{}\n", text::decode_lenient(&ca_bundle.0).trim_end()))
            .ok_or_else(|| CaError::InvalidUserSecret(secret.to_owned()))
    }

    /// Issues a member certificate from a CSR. `identity` must be the only name in the CSR.
    ///
    /// [`names::member_subject`] defines the certificate subject, which the group's authorization
    /// rules can match. The operator issues pod certificates even if the key servers use a
    /// user-provided certificate.
    ///
    /// # Errors
    /// Returns [`CaError::Issue`] if the CSR is invalid. Returns [`CaError::IssuanceDisabled`] or
    /// [`CaError::InvalidUserSecret`] if the group's authentication settings prevent issuance.
    pub async fn issue_member_certificate(
        &self,
        group: &GetVpnGroup,
        request: &str,
        identity: &str,
    ) -> Result<MemberCertificate, CaError> {
        let name = group.name_any();
        let authentication = &group.spec.authentication;
        let source = authentication.certificate.clone().unwrap_or_default();
        let user_secret = match (authentication.mode, source.issuer, &source.secret_ref) {
            (AuthenticationMode::Certificate, CertificateIssuer::Internal, _) => None,
            (AuthenticationMode::Certificate, CertificateIssuer::Secret, Some(secret)) => {
                Some(secret.name.as_str())
            }
            _ => return Err(CaError::IssuanceDisabled(name)),
        };
        let namespace = group.namespace().unwrap_or_default();
        let issuers = self.ike_issuers(&namespace, &name).await?;
        let ca = issuers.for_members();
        let now = self.now();
        let seconds = u64::try_from(source.duration_seconds)
            .unwrap_or(MAX_MEMBER_CERTIFICATE_LIFETIME_SECONDS)
            .min(MAX_MEMBER_CERTIFICATE_LIFETIME_SECONDS);
        let seconds = ca.limit_lifetime(Duration::from_secs(seconds), now).as_secs();
        if seconds == 0 {
            return Err(CaError::Expired(name));
        }
        let chain = ca.sign_csr(
            request,
            identity,
            &names::organizational_unit(&namespace, &name),
            Duration::from_secs(seconds),
            now,
        )?;
        let ca_bundle = match (user_secret, &group.spec.key_servers_from) {
            (Some(secret), _) => self.read_user_ca_bundle(&namespace, secret).await?,
            // This group uses the key servers of another group (`keyServersFrom`). Members need
            // that group's CA to verify the key servers.
            (None, Some(from)) => {
                let host = self.ike_issuers(&namespace, &from.group_ref.name).await?;
                host.trust_bundle()
            }
            (None, None) => issuers.trust_bundle(),
        };
        Ok(MemberCertificate {
            chain,
            ca_bundle,
            valid_seconds: seconds,
            renew_after_seconds: (seconds / 3).max(MIN_RENEWAL_SECONDS),
        })
    }
}

/// Type of the Secret that stores a group's CAs.
const CA_SECRET_TYPE: &str = "getvpn.dev/authority";
const TLS_CA_CERTIFICATE_ENTRY: &str = "tls.crt";
const TLS_CA_KEY_ENTRY: &str = "tls.key";
const IKE_CA_CERTIFICATE_ENTRY: &str = "ike.crt";
const IKE_CA_KEY_ENTRY: &str = "ike.key";

fn generate_ca_secret(namespace: &str, group: &str) -> Result<Secret, CaError> {
    let now = runtime::clock::since_epoch();
    let mut secret = Secret {
        type_: Some(CA_SECRET_TYPE.to_owned()),
        immutable: Some(true),
        ..Secret::default()
    };
    secret.metadata.name = Some(names::ca_secret_name(namespace, group));
    secret.metadata.labels = Some(labels::for_group(group));
    let data = secret.data.get_or_insert_default();
    for (purpose, certificate_entry, key_entry) in [
        ("TLS", TLS_CA_CERTIFICATE_ENTRY, TLS_CA_KEY_ENTRY),
        ("IKE", IKE_CA_CERTIFICATE_ENTRY, IKE_CA_KEY_ENTRY),
    ] {
        let common_name = format!("{purpose} authority of {namespace}/{group}");
        let (certificate, key) = Ca::generate(&common_name, now)?;
        let certificate = ByteString(certificate.into_bytes());
        data.insert(certificate_entry.to_owned(), certificate);
        data.insert(key_entry.to_owned(), ByteString(key.as_bytes().to_vec()));
    }
    Ok(secret)
}

/// Returns a Secret's entry as a string, or `None` if the entry is missing or not UTF-8.
pub(crate) fn read_secret_entry(secret: &Secret, entry: &str) -> Option<Zeroizing<String>> {
    let value = secret.data.as_ref()?.get(entry)?;
    String::from_utf8(value.0.clone()).ok().map(Zeroizing::new)
}

fn parse_ca_secret(name: &str, secret: &Secret) -> Result<GroupCas, CaError> {
    let invalid_secret =
        |cause: String| CaError::InvalidCaSecret { secret: name.to_owned(), cause };
    let text = |entry: &str| {
        read_secret_entry(secret, entry)
            .ok_or_else(|| invalid_secret(format!("key `{entry}` is missing or not UTF-8")))
    };
    let load = |certificate: &str, key: &str| {
        Ca::load(&text(certificate)?, &text(key)?)
            .map_err(|error| invalid_secret(error.to_string()))
    };
    Ok(GroupCas {
        tls: load(TLS_CA_CERTIFICATE_ENTRY, TLS_CA_KEY_ENTRY)?,
        ike: Arc::new(load(IKE_CA_CERTIFICATE_ENTRY, IKE_CA_KEY_ENTRY)?),
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;
    use serde_json::json;
    use x509_parser::prelude::{FromDer, X509Certificate};

    use super::*;
    use crate::test_support::fake_api_server::FakeApiServer;
    use crate::test_support::fixtures::group;

    #[tokio::test]
    async fn deletes_ca_secret_but_not_unrelated_secret_with_same_name() {
        const PATH: &str = "/api/v1/namespaces/getvpn-system/secrets/authority.wan.news";
        let server = FakeApiServer::default();
        let cas = CaStore::new(server.client(), "getvpn-system");
        let third_party = server.put(PATH, json!({ "metadata": {}, "data": { "a": "Yg==" } }));
        let deleted = cas.delete("wan", "news").await;
        deleted.expect("nothing to delete");
        assert_eq!(server.get(PATH), Some(third_party));

        server.remove(PATH);
        let created = cas.get_or_create("wan", "news").await;
        created.map(drop).expect("made");
        assert!(server.get(PATH).is_some());
        let deleted = cas.delete("wan", "news").await;
        deleted.expect("deleted");
        assert_eq!(server.get(PATH), None);
    }

    #[tokio::test]
    async fn member_is_certified_by_own_group_and_trusts_host_group() {
        let cas = CaStore::new(FakeApiServer::default().client(), "getvpn-system");
        let host = cas.get_or_create("wan", "host").await.expect("host CAs");
        cas.get_or_create("wan", "guest").await.expect("guest CAs");

        let identity = "web-0.wan.member.getvpn";
        let key = KeyPair::generate().expect("key");
        let parameters = CertificateParams::new(vec![identity.to_owned()]).expect("a name");
        let request = parameters.serialize_request(&key).expect("request");
        let request = request.pem().expect("PEM");
        let shared = json!({ "groupRef": { "name": "host" } });
        for (name, from) in [("host", json!(null)), ("guest", shared)] {
            let group = group(name, &json!({ "groupID": 1, "keyServersFrom": from }));
            let issued = cas.issue_member_certificate(&group, &request, identity).await;
            let issued = issued.expect("a certificate");
            assert_eq!(issued.ca_bundle, host.ike.certificate(), "{name}");
            let der = CertificateDer::from_pem_slice(issued.chain.as_bytes()).expect("PEM");
            let (_, certificate) = X509Certificate::from_der(&der).expect("a certificate");
            let issuer = certificate.issuer().to_string();
            assert!(issuer.ends_with(&format!("wan/{name}")), "{issuer}");
        }
    }
}
