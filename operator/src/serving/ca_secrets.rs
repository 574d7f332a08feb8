//! Manages the Secrets with the current and the next CA of the operator's endpoints.

use std::collections::BTreeMap;

use anyhow::Context as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::{labels, rbac};
use zeroize::Zeroizing;

use crate::ca::Authority;
use crate::kube_requests;

/// Name of the Secret that stores the next CA.
const NEXT: &str = "getvpn-operator-serving-next";
const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";
/// Annotation set on both CA Secrets if the operator was first installed with a version that
/// restricts groups.
const RESTRICTED: &str = "getvpn.dev/restricted-groups";

type Data = BTreeMap<String, ByteString>;

pub(super) struct Authorities {
    /// The CA that currently issues serving certificates.
    pub(super) present: Authority,
    /// Certificate of the next CA, in PEM.
    pub(super) next: String,
    /// Whether the operator was first installed with a version that restricts groups.
    pub(super) is_restricted: bool,
}

/// Loads both CAs, creating any that is missing. If the current CA was deleted, the next CA is
/// promoted. Fails if an API request fails or a Secret is invalid.
pub(super) async fn ensure(secrets: &Api<Secret>) -> anyhow::Result<Authorities> {
    let name = rbac::SERVING_SECRET;
    let present = match secrets.get_opt(name).await? {
        Some(present) => present,
        None => {
            let (data, restricted) = match secrets.get_opt(NEXT).await? {
                Some(next) => (next.data.clone().unwrap_or_default(), is_restricted(&next)),
                None => (generate()?, true),
            };
            create(secrets, name, data, restricted).await?
        }
    };
    let restricted = is_restricted(&present);
    let mut next = match secrets.get_opt(NEXT).await? {
        Some(next) => next,
        None => create(secrets, NEXT, generate()?, restricted).await?,
    };
    if next.data == present.data {
        // The next CA was promoted, so generate a new one. Another replica may do this
        // concurrently.
        kube_requests::delete(secrets, NEXT, next.uid(), DeleteParams::default()).await?;
        next = create(secrets, NEXT, generate()?, restricted).await?;
    }
    Ok(Authorities {
        present: Authority::load(&text(&present, CERTIFICATE)?, &text(&present, KEY)?)?,
        next: text(&next, CERTIFICATE)?.to_string(),
        is_restricted: restricted,
    })
}

fn generate() -> anyhow::Result<Data> {
    let (certificate, key) = Authority::generate("getvpn operator", runtime::clock::since_epoch())?;
    Ok([
        (CERTIFICATE.to_owned(), ByteString(certificate.into_bytes())),
        (KEY.to_owned(), ByteString(key.as_bytes().to_vec())),
    ]
    .into())
}

async fn create(
    secrets: &Api<Secret>,
    name: &str,
    data: Data,
    restricted: bool,
) -> anyhow::Result<Secret> {
    let mut secret = Secret {
        type_: Some("getvpn.dev/authority".to_owned()),
        immutable: Some(true),
        data: Some(data),
        ..Secret::default()
    };
    secret.metadata.name = Some(name.to_owned());
    secret.metadata.labels = Some(labels::of_operator());
    secret.metadata.annotations =
        restricted.then(|| [(RESTRICTED.to_owned(), "true".to_owned())].into());
    match secrets.create(&PostParams::default(), &secret).await {
        Ok(secret) => Ok(secret),
        // Another replica created the Secret first, so use its CA.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(secrets.get(name).await?),
        Err(error) => Err(error.into()),
    }
}

fn is_restricted(secret: &Secret) -> bool {
    secret.annotations().contains_key(RESTRICTED)
}

fn text(secret: &Secret, entry: &str) -> anyhow::Result<Zeroizing<String>> {
    let name = secret.name_any();
    let missing = || {
        format!(
            "Secret `{name}` has no `{entry}`; delete it so that the operator generates a new one"
        )
    };
    crate::ca::secret_text(secret, entry).with_context(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_api_server::ApiServer;

    const PATH: &str = "/api/v1/namespaces/getvpn-system/secrets/getvpn-operator-serving";

    #[tokio::test]
    async fn members_know_the_authority_that_takes_the_place_of_one_that_is_gone() {
        let server = ApiServer::default();
        let secrets = Api::namespaced(server.client(), "getvpn-system");
        let first = ensure(&secrets).await.expect("made");
        assert!(first.is_restricted, "a new installation is restricted");
        assert_ne!(first.present.certificate(), first.next);
        let again = ensure(&secrets).await.expect("there");
        assert_eq!(again.present.certificate(), first.present.certificate());
        assert_eq!(again.next, first.next);

        server.remove(PATH);
        let second = ensure(&secrets).await.expect("made");
        assert_eq!(second.present.certificate(), first.next);
        assert_ne!(second.next, first.next, "a new next CA is generated");
        assert!(second.is_restricted);
    }

    #[tokio::test]
    async fn an_installation_of_an_earlier_version_stays_one() {
        let server = ApiServer::default();
        let secrets = Api::namespaced(server.client(), "getvpn-system");
        let data = generate().expect("CA is generated");
        create(&secrets, rbac::SERVING_SECRET, data, false)
            .await
            .expect("made");
        for _ in 0..2 {
            let found = ensure(&secrets).await.expect("there");
            assert!(!found.is_restricted);
            server.remove(PATH);
        }
    }
}
