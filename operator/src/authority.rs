//! The two authorities of a group, and the certificates they issue.
//!
//! One authority is for TLS among key servers and their administrators, the other for members and key servers in IKE.
//! Their keys are in one Secret in the operator's own namespace, so that who may read the Secrets of the group's
//! namespace can issue nothing.

mod issue;
mod present;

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

pub use issue::{Authority, IssueError, Issued, Purpose, Subject, requested_name};
pub use present::present;

/// Longest life of a member's certificate, in seconds.
const MEMBER_CERTIFICATE_SECONDS: u64 = 7 * 24 * 3600;

/// Why no certificate was issued.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The group's authorities were not made yet; the operator that holds the lease does it.
    #[error(
        "the authorities of group `{0}` are not made yet; wait for the operator to look after the group"
    )]
    NotMade(String),
    /// Members of the group have no certificates, or others than the operator's.
    #[error("the operator issues no certificates for members of group `{0}`")]
    NotInternal(String),
    /// The user's Secret with the certificate of key servers is not there, or not whole.
    #[error(
        "Secret `{0}`, which the group names, must be there and hold `ca.crt`, the authorities of its certificate in PEM"
    )]
    UserSecret(String),
    /// The Secret is there and cannot be used.
    #[error(
        "Secret `{secret}` in the operator's namespace cannot be used: {cause}; restore it, or delete it to make new authorities"
    )]
    Damaged { secret: String, cause: String },
    #[error(transparent)]
    Kubernetes(#[from] kube::Error),
    /// The request or the certificate.
    #[error(transparent)]
    Issue(#[from] IssueError),
}

/// Both authorities of one group.
pub struct GroupAuthorities {
    /// For TLS among key servers, the operator and administrators.
    pub tls: Authority,
    /// For IKE: key servers and members.
    pub ike: Authority,
}

/// What a member gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberCertificate {
    /// Its certificate in PEM.
    pub chain: String,
    /// Authorities that may have issued the certificate of the group's key servers, in PEM.
    pub trust: String,
    /// Seconds for which it is valid.
    pub valid_seconds: u64,
    /// Seconds after which it should be renewed.
    pub renew_after_seconds: u64,
}

/// Authorities as a Secret of that identity and version had them.
struct Kept {
    uid: Option<String>,
    version: Option<String>,
    authorities: Arc<GroupAuthorities>,
}

/// Authorities by namespace and group.
type Known = HashMap<(String, String), Kept>;

/// The authorities of all groups. Their Secret is asked for every time, because a group can be deleted and made again
/// while another replica leads; what was made of it is kept while it is the same.
#[derive(Clone)]
pub struct Authorities {
    client: Client,
    secrets: Api<Secret>,
    known: Arc<Mutex<Known>>,
}

impl Authorities {
    /// Those whose Secrets are in `namespace`, the operator's own.
    pub fn new(client: Client, namespace: &str) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), namespace),
            client,
            known: Arc::default(),
        }
    }

    /// The authorities of a group.
    /// Errors: [`AuthorityError::NotMade`] when there are none yet.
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

    /// The authorities of a group, made now if there are none.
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
            // Another replica was quicker.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(error.into()),
        }
        self.get(namespace, group).await
    }

    /// Deletes the authorities of a group, and nothing else that has the name of their Secret. It is no error when there are
    /// none.
    pub async fn delete(&self, namespace: &str, group: &str) -> Result<(), AuthorityError> {
        let name = names::authority_secret(namespace, group);
        let Some(secret) = self.secrets.get_opt(&name).await? else {
            return Ok(());
        };
        // Somebody who gave it back by hand may have given it no type.
        if secret.type_.as_deref() != Some(TYPE) && read(&name, &secret).is_err() {
            tracing::warn!(
                secret = name,
                "a Secret has the name for a group's authorities and contains none; it is not deleted"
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

    /// Authorities of the certificate that a user gives key servers in `secret`, in PEM with a line's end.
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

    /// Issues a certificate for a member of `group`. The request must ask for `identity` and nothing else. Members in pods
    /// have it from the operator also where a user gives key servers theirs.
    ///
    /// The subject is [`names::member_subject`], for authorization by distinguished name.
    /// Errors: [`AuthorityError::Issue`] when the request is not what it has to be; [`AuthorityError::NotInternal`] and
    /// [`AuthorityError::UserSecret`] by what the group says.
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
            // Key servers are certified by the authority of the group that has them.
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

/// Type of the Secret with a group's authorities.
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

/// An entry of a Secret; `None` when it is missing or no text.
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
        secret_text(secret, entry).ok_or_else(|| damaged(format!("it has no `{entry}`")))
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
    use crate::api_server::ApiServer;
    use crate::samples::group;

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
        let secrets = ["host", "guest"].map(|group| make("wan", group).expect("authorities"));
        let answer = move |uri: Uri| {
            let name = uri.path().rsplit('/').next();
            let mut secrets = secrets.iter();
            let found = secrets.find(|secret| secret.metadata.name.as_deref() == name);
            let found = found.expect("a Secret with authorities").clone();
            async move { Json(found) }
        };
        let router: Router = Router::new().fallback(answer);
        let authorities = Authorities::new(Client::new(router, "default"), "getvpn-system");
        let host = authorities.get("wan", "host").await.expect("authorities");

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
