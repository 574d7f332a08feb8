//! Reconciles the Secrets of a group's key servers. They are read by name, and written when their
//! content is missing or due for renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, Client};
use operator_core::key_server::build::meta;
use operator_core::key_server::build::secrets::{
    self, IKE_CHAIN, IKE_KEY, Pem, SEALING_KEY, TLS_CERTIFICATE, TLS_KEY,
};
use operator_core::key_server::certificates::{self, Wanted};
use operator_core::key_server::inputs::{Certificate, Inputs, MOST_REPLICAS};
use operator_core::key_server::ownership::{self, Foreign};
use operator_core::key_server::pre_shared_keys;
use operator_core::names;
use serde_json::json;
use zeroize::Zeroizing;

use crate::apply::{Applier, aside, own};
use crate::ca::secret_text;
use crate::ca::{
    Authorities, Authority, AuthorityError, IssueError, Issued, Purpose, Subject, present,
};
use crate::error::{Doing as _, Error};
use crate::fetch::CLAIM;
use crate::kube_requests;
use crate::metrics::Metrics;

/// Creates and renews the Secrets of key servers.
#[derive(Clone)]
pub struct Secrets {
    client: Client,
    applier: Applier,
    authorities: Authorities,
    metrics: Metrics,
}

impl Secrets {
    pub fn new(
        client: Client,
        applier: Applier,
        authorities: Authorities,
        metrics: Metrics,
    ) -> Self {
        Self {
            client,
            applier,
            authorities,
            metrics,
        }
    }

    /// Creates or renews the key servers' Secrets. The read-only client certificate is issued only
    /// if `supports_readers` is set. Returns the third-party Secrets with conflicting names, which
    /// are left untouched.
    ///
    /// Fails if an API request fails, a user-provided Secret is invalid, or the sealing key is
    /// lost.
    pub async fn ensure(&self, inputs: &Inputs, know_readers: bool) -> Result<Vec<Foreign>, Error> {
        let (namespace, group) = (&inputs.namespace, &inputs.group);
        let authorities = self.authorities.get_or_make(namespace, group).await?;
        let mut foreign = Vec::new();
        aside(&mut foreign, self.sealing(inputs).await)?;
        let (tls, admin) = (certificates::tls(inputs), certificates::admin(inputs));
        let mut all = vec![
            (tls, names::tls_secret(group), Purpose::Peer),
            (admin, names::admin_secret(group), Purpose::Client),
        ];
        if know_readers {
            let reader = certificates::reader(inputs);
            all.push((reader, names::reader_secret(group), Purpose::Client));
        }
        for (wanted, name, purpose) in all {
            let done = self.tls(inputs, &authorities.tls, &wanted, &name, purpose);
            aside(&mut foreign, done.await)?;
        }
        aside(&mut foreign, self.ike(inputs, &authorities.ike).await)?;
        Ok(foreign)
    }

    /// Reconciles one TLS certificate Secret, for Raft peers or for an admin API client.
    async fn tls(
        &self,
        inputs: &Inputs,
        authority: &Authority,
        wanted: &Wanted,
        name: &str,
        purpose: Purpose,
    ) -> Result<(), Error> {
        let secret = self.read_own(inputs, name).await?;
        let entries = secret.as_ref().and_then(|secret| {
            Some((
                secret_text(secret, TLS_CERTIFICATE)?,
                secret_text(secret, TLS_KEY)?,
            ))
        });
        let issued = self.current(authority, wanted, entries, purpose, name)?;
        let pem = Pem {
            certificate: &issued.certificate,
            key: &issued.key,
            trust: authority.certificate(),
        };
        let object = secrets::for_tls(inputs, name.to_owned(), &pem);
        let present = secret.as_ref().map(|secret| &secret.metadata);
        self.applier.ensure(&object, present).await?;
        Ok(())
    }

    /// Returns the resource version of a user-provided Secret without reading its data, or `None`
    /// if it does not exist.
    pub async fn version(&self, namespace: &str, name: &str) -> Result<Option<String>, Error> {
        let found =
            kube_requests::read_metadata::<Secret>(&self.client, "Secret", namespace, name).await?;
        Ok(found.and_then(|found| found.resource_version))
    }

    /// Reconciles the Secret with the IKE credentials that key servers use to authenticate to
    /// members.
    async fn ike(&self, inputs: &Inputs, authority: &Authority) -> Result<(), Error> {
        let namespace = &inputs.namespace;
        let pre_shared_keys = match &inputs.pre_shared_keys {
            Some(name) => Some(self.pre_shared_keys(namespace, name).await?),
            None => None,
        };
        if inputs.certificate.is_none() && pre_shared_keys.is_none() {
            return Ok(());
        }
        let name = names::ike_secret(&inputs.group);
        let secret = self.read_own(inputs, &name).await?;
        let present = secret.as_ref().map(|secret| &secret.metadata);
        let keys = pre_shared_keys.as_ref().map(|keys| keys.as_str());
        let object = if let Some(certificate) = &inputs.certificate {
            // Trust the groups' CAs for members in pods, and the user's CAs for other members. If
            // the user provides a key server certificate, the operator's certificate is still
            // issued for key servers that started before that change.
            let mut trust = match certificate {
                Certificate::Internal => String::new(),
                Certificate::Secret(given) => self.authorities.of_user(namespace, given).await?,
            };
            for group in &inputs.trusted_groups {
                // Create the CAs here if the group is new and has not been reconciled yet.
                let theirs = self.authorities.get_or_make(namespace, group).await?;
                trust.push_str(theirs.ike.certificate());
            }
            let entries = secret.as_ref().and_then(|secret| {
                Some((
                    secret_text(secret, IKE_CHAIN)?,
                    secret_text(secret, IKE_KEY)?,
                ))
            });
            let wanted = certificates::ike(inputs);
            let issued = self.current(authority, &wanted, entries, Purpose::Peer, &name)?;
            let pem = Pem {
                certificate: &issued.certificate,
                key: &issued.key,
                trust: &trust,
            };
            secrets::ike(inputs, Some(&pem), keys)
        } else {
            secrets::ike(inputs, None, keys)
        };
        self.applier.ensure(&object, present).await?;
        Ok(())
    }

    /// Returns the existing certificate, or issues a new one if it is missing or due for renewal.
    fn current(
        &self,
        authority: &Authority,
        wanted: &Wanted,
        entries: Option<(Zeroizing<String>, Zeroizing<String>)>,
        purpose: Purpose,
        secret: &str,
    ) -> Result<Issued, Error> {
        let now = runtime::clock::since_epoch();
        let facts = entries
            .as_ref()
            .and_then(|(certificate, _)| present(certificate, authority.certificate()));
        let Some(due) = certificates::due(wanted, facts.as_ref(), now.as_secs()) else {
            if let Some((certificate, key)) = entries {
                return Ok(Issued {
                    certificate: certificate.to_string(),
                    key,
                });
            }
            return Err(issue_error(IssueError::Request(
                "the Secret has no private key".to_owned(),
            )));
        };
        tracing::info!(secret, ?due, "issuing certificate");
        self.metrics.certificates.inc();
        let subject = Subject {
            common_name: wanted.common_name.clone(),
            unit: wanted.unit.to_owned(),
            dns_names: wanted.dns_names.clone(),
        };
        authority
            .issue(&subject, purpose, Duration::from_secs(wanted.seconds), now)
            .map_err(issue_error)
    }

    /// Creates the key that encrypts the key servers' volumes, if it does not exist. Fails if
    /// volumes exist without the key, because a new key could not decrypt them.
    async fn sealing(&self, inputs: &Inputs) -> Result<(), Error> {
        let (namespace, group) = (&inputs.namespace, &inputs.group);
        let name = names::sealing_secret(group);
        if let Some(present) = self.read(namespace, &name).await? {
            let owned = own("Secret", &meta(inputs, name), &present.metadata);
            return match owned {
                Ok(()) => self.keep_with_volumes(inputs, &present.metadata).await,
                // A manually restored Secret may lack the operator's labels. Use it unchanged if it
                // contains a well-formed key.
                Err(_) if secret_text(&present, SEALING_KEY).is_some_and(|key| is_key(&key)) => {
                    Ok(())
                }
                Err(error) => Err(error),
            };
        }
        for ordinal in 0..MOST_REPLICAS {
            let claim = names::volume_claim(group, ordinal);
            let found = kube_requests::read(&self.client, CLAIM, namespace, &claim).await?;
            let holds_state = |claim: PersistentVolumeClaim| {
                claim.metadata.deletion_timestamp.is_none()
                    && ownership::is_claim_of(group, &claim.metadata)
            };
            if found.is_some_and(holds_state) {
                return Err(Error::Irreplaceable(format!(
                    "Secret `{name}` with the volume sealing key is missing, but volume `{claim}` still exists: restore the Secret, or delete the volumes of all key servers to start over"
                )));
            }
        }
        let key = Zeroizing::new(hex::encode(runtime::entropy::bytes::<32>()));
        let secret = secrets::sealing(inputs, &key);
        let api: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let parameters = PostParams {
            field_manager: Some(operator_core::labels::MANAGER.to_owned()),
            ..PostParams::default()
        };
        // Treat a conflict as an error too. The next reconcile checks whether the other client's
        // Secret contains a usable key.
        let created = api.create(&parameters, &secret).await.map(drop);
        created.doing(|| format!("create Secret {namespace}/{name}"))
    }

    /// Updates the sealing key's owner references to match the volume retention policy, which may
    /// have changed since the key was created. Retained volumes cannot be decrypted without the
    /// key.
    async fn keep_with_volumes(&self, inputs: &Inputs, present: &ObjectMeta) -> Result<(), Error> {
        let (namespace, name) = (&inputs.namespace, names::sealing_secret(&inputs.group));
        let wanted = secrets::sealing(inputs, "").metadata.owner_references;
        if present.owner_references == wanted {
            return Ok(());
        }
        let api: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let patch = json!({ "metadata": {
            "resourceVersion": present.resource_version,
            "ownerReferences": wanted,
        } });
        match kube_requests::merge(&api, &name, patch).await {
            Ok(_) => Ok(()),
            // Some clusters require delete permission to change owner references. Do not block the
            // group because of that.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::warn!(
                    namespace,
                    secret = name,
                    error = %status,
                    "cannot change the owner of the sealing key Secret; it may be deleted before the volumes or outlive them"
                );
                Ok(())
            }
            Err(error) => {
                Err(error).doing(|| format!("set the owner of Secret {namespace}/{name}"))
            }
        }
    }

    /// Builds the key servers' pre-shared key file from the user's Secret.
    async fn pre_shared_keys(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Zeroizing<String>, Error> {
        let secret = self.read(namespace, name).await?.ok_or_else(|| {
            Error::UserSecret(format!(
                "Secret `{name}` does not exist; create it with the pre-shared key for the group's pods under `key`"
            ))
        })?;
        let entries: BTreeMap<String, Vec<u8>> = secret
            .data
            .into_iter()
            .flatten()
            .map(|(entry, value)| (entry, value.0))
            .collect();
        let file = pre_shared_keys::file(name, namespace, &entries)
            .map_err(|error| Error::UserSecret(error.to_string()));
        for key in entries.into_values() {
            drop(Zeroizing::new(key));
        }
        file
    }

    /// Reads a Secret that the operator manages. Fails if a third-party Secret has the name.
    async fn read_own(&self, inputs: &Inputs, name: &str) -> Result<Option<Secret>, Error> {
        let found = self.read(&inputs.namespace, name).await?;
        if let Some(secret) = &found {
            own("Secret", &meta(inputs, name.to_owned()), &secret.metadata)?;
        }
        Ok(found)
    }

    async fn read(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Error> {
        kube_requests::read(&self.client, "Secret", namespace, name).await
    }
}

/// Returns whether `text` is a well-formed sealing key: 64 hex digits.
fn is_key(text: &str) -> bool {
    let digits = text.trim();
    digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn issue_error(error: IssueError) -> Error {
    Error::Authority(AuthorityError::Issue(error))
}

#[cfg(test)]
mod tests;
