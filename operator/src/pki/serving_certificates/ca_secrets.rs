//! Manages the Secrets of two CAs for the operator's HTTPS endpoints: the current CA, and a standby
//! CA that replaces it at the next rotation.

use std::collections::BTreeMap;

use anyhow::Context as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::rbac;
use zeroize::Zeroizing;

use crate::ca::Ca;
use crate::k8s::kube_requests;

/// Name of the Secret with the standby CA, which replaces the current CA at the next rotation.
const NEXT_CA_SECRET: &str = "getvpn-operator-serving-next";
const CA_CERTIFICATE_FIELD: &str = "ca.crt";
const CA_PRIVATE_KEY_FIELD: &str = "ca.key";
/// Annotation that makes `--restrict-groups` default to enabled. The operator adds it to its CA
/// Secrets in a new installation. Installations that predate the flag do not have it.
const RESTRICTED_GROUPS_ANNOTATION: &str = "getvpn.dev/restricted-groups";

type SecretData = BTreeMap<String, ByteString>;

pub(super) struct ServingCas {
    /// The CA that currently issues serving certificates.
    pub(super) current: Ca,
    /// PEM certificate of the standby CA, which replaces the current CA at the next rotation.
    pub(super) next: String,
    /// Default value of `--restrict-groups`. It is `false` for installations that predate the flag.
    pub(super) is_restricted: bool,
}

/// Loads the current CA and the standby CA, creating them if needed. If the current CA was deleted,
/// the standby CA replaces it. Fails if an API request fails or a Secret is invalid.
pub(super) async fn load_or_create_cas(secrets: &Api<Secret>) -> anyhow::Result<ServingCas> {
    let name = rbac::SERVING_CERT_SECRET_NAME;
    let current = match secrets.get_opt(name).await? {
        Some(current) => current,
        None => {
            let (data, restricted) = match secrets.get_opt(NEXT_CA_SECRET).await? {
                Some(next) => {
                    (next.data.clone().unwrap_or_default(), has_restricted_groups_annotation(&next))
                }
                None => (generate_ca()?, true),
            };
            create_or_get_ca_secret(secrets, name, data, restricted).await?
        }
    };
    let restricted = has_restricted_groups_annotation(&current);
    let mut next = match secrets.get_opt(NEXT_CA_SECRET).await? {
        Some(next) => next,
        None => {
            create_or_get_ca_secret(secrets, NEXT_CA_SECRET, generate_ca()?, restricted).await?
        }
    };
    if next.data == current.data {
        // Generate a new standby CA, because the previous standby is now the current CA. Another
        // replica may do this concurrently.
        kube_requests::delete(secrets, NEXT_CA_SECRET, next.uid(), DeleteParams::default()).await?;
        next = create_or_get_ca_secret(secrets, NEXT_CA_SECRET, generate_ca()?, restricted).await?;
    }
    Ok(ServingCas {
        current: Ca::load(
            &read_required_secret_field(&current, CA_CERTIFICATE_FIELD)?,
            &read_required_secret_field(&current, CA_PRIVATE_KEY_FIELD)?,
        )?,
        next: read_required_secret_field(&next, CA_CERTIFICATE_FIELD)?.to_string(),
        is_restricted: restricted,
    })
}

fn generate_ca() -> anyhow::Result<SecretData> {
    let (certificate, key) = Ca::generate("getvpn operator", runtime::clock::since_epoch())?;
    Ok([
        (CA_CERTIFICATE_FIELD.to_owned(), ByteString(certificate.into_bytes())),
        (CA_PRIVATE_KEY_FIELD.to_owned(), ByteString(key.as_bytes().to_vec())),
    ]
    .into())
}

async fn create_or_get_ca_secret(
    secrets: &Api<Secret>,
    name: &str,
    data: SecretData,
    restricted: bool,
) -> anyhow::Result<Secret> {
    let mut secret = Secret {
        type_: Some("getvpn.dev/authority".to_owned()),
        immutable: Some(true),
        data: Some(data),
        ..Secret::default()
    };
    secret.metadata.name = Some(name.to_owned());
    secret.metadata.labels = Some(labels::for_operator());
    secret.metadata.annotations =
        restricted.then(|| [(RESTRICTED_GROUPS_ANNOTATION.to_owned(), "true".to_owned())].into());
    match secrets.create(&PostParams::default(), &secret).await {
        Ok(secret) => Ok(secret),
        // Another replica created the Secret first, so use its CA.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(secrets.get(name).await?),
        Err(error) => Err(error.into()),
    }
}

fn has_restricted_groups_annotation(secret: &Secret) -> bool {
    secret.annotations().contains_key(RESTRICTED_GROUPS_ANNOTATION)
}

fn read_required_secret_field(secret: &Secret, entry: &str) -> anyhow::Result<Zeroizing<String>> {
    let name = secret.name_any();
    let missing = || {
        format!(
            "Secret `{name}` has no `{entry}`; delete it so that the operator generates a new one"
        )
    };
    crate::ca::read_secret_entry(secret, entry).with_context(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::fake_api_server::FakeApiServer;

    const PATH: &str = "/api/v1/namespaces/getvpn-system/secrets/getvpn-operator-serving";

    #[tokio::test]
    async fn promotes_next_ca_when_current_is_deleted() {
        let server = FakeApiServer::default();
        let secrets = Api::namespaced(server.client(), "getvpn-system");
        let first = load_or_create_cas(&secrets).await.expect("made");
        assert!(first.is_restricted, "a new installation is restricted");
        assert_ne!(first.current.certificate(), first.next);
        let again = load_or_create_cas(&secrets).await.expect("there");
        assert_eq!(again.current.certificate(), first.current.certificate());
        assert_eq!(again.next, first.next);

        server.remove(PATH);
        let second = load_or_create_cas(&secrets).await.expect("made");
        assert_eq!(second.current.certificate(), first.next);
        assert_ne!(second.next, first.next, "a new next CA is generated");
        assert!(second.is_restricted);
    }

    #[tokio::test]
    async fn older_installation_stays_unrestricted_after_ca_rotation() {
        let server = FakeApiServer::default();
        let secrets = Api::namespaced(server.client(), "getvpn-system");
        let data = generate_ca().expect("CA is generated");
        create_or_get_ca_secret(&secrets, rbac::SERVING_CERT_SECRET_NAME, data, false)
            .await
            .expect("made");
        for _ in 0..2 {
            let found = load_or_create_cas(&secrets).await.expect("there");
            assert!(!found.is_restricted);
            server.remove(PATH);
        }
    }
}
