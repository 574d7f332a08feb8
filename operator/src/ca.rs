//! The two CAs of a group, and the certificates they issue.
//!
//! The TLS CA certifies key servers and their administrators. The IKE CA certifies members and key
//! servers. Both keys are stored in one Secret in the operator's namespace, so read access to
//! Secrets in the group's namespace is not enough to issue certificates.

mod inspect;
mod issue;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::{AuthenticationMode, CertificateIssuer, GetVpnGroup};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use operator_core::key_server::build::secrets::TLS_TRUST;
use operator_core::{labels, names};
use runtime::{pem, text};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

pub use inspect::present;
pub use issue::{Authority, IssueError, Issued, Purpose, Subject, requested_name};

/// Maximum lifetime of a member certificate, in seconds.
const MEMBER_CERTIFICATE_SECONDS: u64 = 7 * 24 * 3600;

/// An error from loading a group's CAs or issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The leader has not created the group's CAs yet.
    #[error(
        "the CAs of group `{0}` do not exist yet; wait for the operator to reconcile the group"
    )]
    NotMade(String),
    /// The group's members do not use certificates issued by the operator.
    #[error("the operator issues no certificates for members of group `{0}`")]
    NotInternal(String),
    /// The user-provided Secret with the key server certificate is missing or has no valid
    /// `ca.crt`.
    #[error(
        "Secret `{0}` referenced by the group must exist and contain `ca.crt`, the PEM CA bundle for its certificate"
    )]
    UserSecret(String),
    /// The CA Secret exists, but its content is invalid.
    #[error(
        "Secret `{secret}` in the operator's namespace cannot be used: {cause}; restore it, or delete it to generate new CAs"
    )]
    Damaged { secret: String, cause: String },
    #[error(transparent)]
    Kubernetes(#[from] kube::Error),
    /// The CSR is invalid, or generating the certificate failed.
    #[error(transparent)]
    Issue(#[from] IssueError),
}

/// The TLS CA and the IKE CA of one group.
pub struct GroupAuthorities {
    /// CA for TLS between key servers, the operator and administrators.
    pub tls: Authority,
    /// CA for IKE authentication of key servers and members.
    pub ike: Authority,
}

/// A certificate issued to a member, with its trust anchors and renewal time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberCertificate {
    /// The member's certificate, in PEM.
    pub chain: String,
    /// CA bundle for verifying the group's key servers, in PEM.
    pub trust: String,
    /// Lifetime of the certificate, in seconds.
    pub valid_seconds: u64,
    /// Seconds after which the member should renew the certificate.
    pub renew_after_seconds: u64,
}

/// Parsed CAs, with the UID and resource version of the Secret they came from.
struct Kept {
    uid: Option<String>,
    version: Option<String>,
    authorities: Arc<GroupAuthorities>,
}

/// Parsed CAs, keyed by namespace and group name.
type Known = HashMap<(String, String), Kept>;

/// Access to the CAs of all groups.
///
/// Every lookup fetches the CA Secret, because a group can be deleted and recreated while another
/// replica is the leader. The parsed CAs are cached until the Secret changes.
#[derive(Clone)]
pub struct Authorities {
    client: Client,
    secrets: Api<Secret>,
    known: Arc<Mutex<Known>>,
}

impl Authorities {
    /// Creates a store for the CA Secrets in `namespace`, the operator's own namespace.
    pub fn new(client: Client, namespace: &str) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), namespace),
            client,
            known: Arc::default(),
        }
    }

    /// Returns the CAs of a group. Fails with [`CaError::NotCreated`] if they do not exist yet.
    pub async fn get(
        &self,
        namespace: &str,
        group: &str,
    ) -> Result<Arc<GroupAuthorities>, AuthorityError> {
        let key = (namespace.to_owned(), group.to_owned());
        let name = names::authority_secret(namespace, group);
        let found = self.secrets.get_opt(&name).await?;
        let mut known = self.known.lock().await;
        let Some(secret) = found else {
            known.remove(&key);
            return Err(AuthorityError::NotMade(group.to_owned()));
        };
        if let Some(kept) = known.get(&key)
            && kept.uid == secret.uid()
            && kept.version == secret.resource_version()
        {
            return Ok(kept.authorities.clone());
        }
        let authorities = Arc::new(read(&name, &secret)?);
        let kept = Kept {
            uid: secret.uid(),
            version: secret.resource_version(),
            authorities: authorities.clone(),
        };
        known.insert(key, kept);
        Ok(authorities)
    }

    /// Returns the CAs of a group, creating them if they do not exist.
    pub async fn get_or_make(
        &self,
        namespace: &str,
        group: &str,
    ) -> Result<Arc<GroupAuthorities>, AuthorityError> {
        match self.get(namespace, group).await {
            Err(AuthorityError::NotMade(_)) => {}
            other => return other,
        }
        let secret = make(namespace, group)?;
        match self.secrets.create(&PostParams::default(), &secret).await {
            Ok(_) => {}
            // Another replica created the Secret first.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(error.into()),
        }
        self.get(namespace, group).await
    }

    /// Deletes the CA Secret of a group, if it exists. An unrelated Secret with the same name is
    /// left untouched.
    pub async fn delete(&self, namespace: &str, group: &str) -> Result<(), AuthorityError> {
        let name = names::authority_secret(namespace, group);
        let Some(secret) = self.secrets.get_opt(&name).await? else {
            return Ok(());
        };
        // A manually restored CA Secret may lack the type, so also check its content.
        if secret.type_.as_deref() != Some(TYPE) && read(&name, &secret).is_err() {
            tracing::warn!(
                secret = name,
                "not deleting Secret: it has the name of a group's CA Secret but contains no CAs"
            );
            return Ok(());
        }
        let parameters = DeleteParams::default().preconditions(Preconditions {
            uid: secret.uid(),
            resource_version: secret.resource_version(),
        });
        match self.secrets.delete(&name, &parameters).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the CA bundle from `secret`, the user-provided Secret with the key server certificate.
    /// Returns PEM with a trailing newline.
    pub async fn of_user(&self, namespace: &str, secret: &str) -> Result<String, AuthorityError> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let found = secrets.get_opt(secret).await?;
        let mut data = found.and_then(|found| found.data).unwrap_or_default();
        let trust = data.remove(TLS_TRUST);
        for value in data.into_values() {
            drop(Zeroizing::new(value.0));
        }
        trust
            .filter(|trust| pem::certificates(&trust.0, TLS_TRUST).is_ok())
            .map(|trust| format!("{}\n", text::decode_ascii(&trust.0).trim_end()))
            .ok_or_else(|| AuthorityError::UserSecret(secret.to_owned()))
    }

    /// Issues a certificate for a member of `group`. `identity` must be the only name in the CSR.
    /// The operator issues certificates to pods even if the user provides the key server
    /// certificate.
    ///
    /// The subject is [`names::member_subject`], which allows authorization by distinguished name.
    ///
    /// Fails with [`CaError::Issue`] if the CSR is invalid. Depending on the group's authentication
    /// settings, it can also fail with [`CaError::IssuanceDisabled`] or
    /// [`CaError::InvalidUserSecret`].
    pub async fn sign_member(
        &self,
        group: &GetVpnGroup,
        request: &str,
        identity: &str,
    ) -> Result<MemberCertificate, AuthorityError> {
        let name = group.name_any();
        let authentication = &group.spec.authentication;
        let source = authentication.certificate.clone().unwrap_or_default();
        let given = match (authentication.mode, source.issuer, &source.secret_ref) {
            (AuthenticationMode::Certificate, CertificateIssuer::Internal, _) => None,
            (AuthenticationMode::Certificate, CertificateIssuer::Secret, Some(secret)) => {
                Some(secret.name.as_str())
            }
            _ => return Err(AuthorityError::NotInternal(name)),
        };
        let namespace = group.namespace().unwrap_or_default();
        let authorities = self.get(&namespace, &name).await?;
        let seconds = u64::try_from(source.duration_seconds)
            .unwrap_or(MEMBER_CERTIFICATE_SECONDS)
            .min(MEMBER_CERTIFICATE_SECONDS);
        let chain = authorities.ike.sign_request(
            request,
            identity,
            &names::group_unit(&namespace, &name),
            Duration::from_secs(seconds),
            runtime::clock::since_epoch(),
        )?;
        let trust = match (given, &group.spec.key_servers_from) {
            (Some(secret), _) => self.of_user(&namespace, secret).await?,
            // Shared key servers get their certificates from the CA of the group that hosts them.
            (None, Some(from)) => {
                let host = self.get(&namespace, &from.group_ref.name).await?;
                host.ike.certificate().to_owned()
            }
            (None, None) => authorities.ike.certificate().to_owned(),
        };
        Ok(MemberCertificate {
            chain,
            trust,
            valid_seconds: seconds,
            renew_after_seconds: seconds / 3,
        })
    }
}

/// Type of the Secret that stores a group's CAs.
const TYPE: &str = "getvpn.dev/authority";
const TLS_CERTIFICATE: &str = "tls.crt";
const TLS_KEY: &str = "tls.key";
const IKE_CERTIFICATE: &str = "ike.crt";
const IKE_KEY: &str = "ike.key";

fn make(namespace: &str, group: &str) -> Result<Secret, AuthorityError> {
    let now = runtime::clock::since_epoch();
    let mut secret = Secret {
        type_: Some(TYPE.to_owned()),
        immutable: Some(true),
        ..Secret::default()
    };
    secret.metadata.name = Some(names::authority_secret(namespace, group));
    secret.metadata.labels = Some(labels::of_group(group));
    let data = secret.data.get_or_insert_default();
    for (purpose, certificate_entry, key_entry) in [
        ("TLS", TLS_CERTIFICATE, TLS_KEY),
        ("IKE", IKE_CERTIFICATE, IKE_KEY),
    ] {
        let title = format!("{purpose} authority of {namespace}/{group}");
        let (certificate, key) = Authority::generate(&title, now)?;
        let certificate = ByteString(certificate.into_bytes());
        data.insert(certificate_entry.to_owned(), certificate);
        data.insert(key_entry.to_owned(), ByteString(key.as_bytes().to_vec()));
    }
    Ok(secret)
}

/// Returns a Secret's entry as a string, or `None` if the entry is missing or not UTF-8.
pub(crate) fn secret_text(secret: &Secret, entry: &str) -> Option<Zeroizing<String>> {
    let value = secret.data.as_ref()?.get(entry)?;
    String::from_utf8(value.0.clone()).ok().map(Zeroizing::new)
}

fn read(name: &str, secret: &Secret) -> Result<GroupAuthorities, AuthorityError> {
    let damaged = |cause: String| AuthorityError::Damaged {
        secret: name.to_owned(),
        cause,
    };
    let text = |entry: &str| {
        secret_text(secret, entry)
            .ok_or_else(|| damaged(format!("key `{entry}` is missing or not UTF-8")))
    };
    let load = |certificate: &str, key: &str| {
        Authority::load(&text(certificate)?, &text(key)?)
            .map_err(|error| damaged(error.to_string()))
    };
    Ok(GroupAuthorities {
        tls: load(TLS_CERTIFICATE, TLS_KEY)?,
        ike: load(IKE_CERTIFICATE, IKE_KEY)?,
    })
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router};
    use http::Uri;
    use rcgen::{CertificateParams, KeyPair};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;
    use serde_json::json;
    use x509_parser::prelude::{FromDer, X509Certificate};

    use super::*;
    use crate::fake_api_server::ApiServer;
    use crate::fixtures::group;

    #[tokio::test]
    async fn a_group_that_goes_takes_its_authorities_with_it_and_nothing_else_of_their_name() {
        const PATH: &str = "/api/v1/namespaces/getvpn-system/secrets/authority.wan.news";
        let server = ApiServer::default();
        let authorities = Authorities::new(server.client(), "getvpn-system");
        let theirs = server.put(PATH, json!({ "metadata": {}, "data": { "a": "Yg==" } }));
        let deleted = authorities.delete("wan", "news").await;
        deleted.expect("nothing to delete");
        assert_eq!(server.get(PATH), Some(theirs));

        server.remove(PATH);
        let made = authorities.get_or_make("wan", "news").await;
        made.map(drop).expect("made");
        assert!(server.get(PATH).is_some());
        let deleted = authorities.delete("wan", "news").await;
        deleted.expect("deleted");
        assert_eq!(server.get(PATH), None);
    }

    #[tokio::test]
    async fn members_are_certified_by_their_own_group_and_trust_the_one_that_has_the_key_servers() {
        let secrets = ["host", "guest"].map(|group| make("wan", group).expect("CA Secret"));
        let answer = move |uri: Uri| {
            let name = uri.path().rsplit('/').next();
            let mut secrets = secrets.iter();
            let found = secrets.find(|secret| secret.metadata.name.as_deref() == name);
            let found = found.expect("CA Secret exists").clone();
            async move { Json(found) }
        };
        let router: Router = Router::new().fallback(answer);
        let authorities = Authorities::new(Client::new(router, "default"), "getvpn-system");
        let host = authorities.get("wan", "host").await.expect("host CAs");

        let identity = "web-0.wan.member.getvpn";
        let key = KeyPair::generate().expect("key");
        let parameters = CertificateParams::new(vec![identity.to_owned()]).expect("a name");
        let request = parameters.serialize_request(&key).expect("request");
        let request = request.pem().expect("PEM");
        let shared = json!({ "groupRef": { "name": "host" } });
        for (name, from) in [("host", json!(null)), ("guest", shared)] {
            let group = group(name, &json!({ "groupID": 1, "keyServersFrom": from }));
            let issued = authorities.sign_member(&group, &request, identity).await;
            let issued = issued.expect("a certificate");
            assert_eq!(issued.trust, host.ike.certificate(), "{name}");
            let der = CertificateDer::from_pem_slice(issued.chain.as_bytes()).expect("PEM");
            let (_, certificate) = X509Certificate::from_der(&der).expect("a certificate");
            let issuer = certificate.issuer().to_string();
            assert!(issuer.ends_with(&format!("wan/{name}")), "{issuer}");
        }
    }
}
