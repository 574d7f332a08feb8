//! The Secrets of a group's key servers: read by name, written when something in them is due.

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

use crate::api;
use crate::apply::{Applier, aside, own};
use crate::authority::secret_text;
use crate::authority::{
    Authorities, Authority, AuthorityError, IssueError, Issued, Purpose, Subject, present,
};
use crate::error::{Doing as _, Error};
use crate::fetch::CLAIM;
use crate::metrics::Metrics;

/// Writes the Secrets of key servers.
#[derive(Clone)]
pub struct Secrets {
    client: Client,
    applier: Applier,
    authorities: Authorities,
    metrics: Metrics,
}

impl Secrets {
    /// With these parts of the operator.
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

    /// Makes or renews what is due, the certificate of readers only where key servers `know_readers`. Answers Secrets of somebody
    /// else that have the names of ours: they stay as they are.
    /// Errors: What the API server refuses; a Secret of the user that cannot be used; a sealing key that is lost.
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

    /// A certificate of the cooperative protocol or the admin API.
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

    /// Version of a Secret of the user, without its content; `None` when it is not there.
    pub async fn version(&self, namespace: &str, name: &str) -> Result<Option<String>, Error> {
        let found = api::read_metadata::<Secret>(&self.client, "Secret", namespace, name).await?;
        Ok(found.and_then(|found| found.resource_version))
    }

    /// What key servers prove themselves to members with.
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
            // Members in pods have theirs from the groups' authorities, others from those of the user. Where the user has a
            // certificate for key servers, ours is for those that run since before.
            let mut trust = match certificate {
                Certificate::Internal => String::new(),
                Certificate::Secret(given) => self.authorities.of_user(namespace, given).await?,
            };
            for group in &inputs.trusted_groups {
                // A group that was just made gets its authorities here.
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

    /// The certificate that is there, or a new one when it is due.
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
            return Err(issue_error(IssueError::Request("it has no key".to_owned())));
        };
        tracing::info!(secret, ?due, "a certificate is issued");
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

    /// The key that seals the volumes: made once. Where there are volumes and no key, a new one would not open them.
    async fn sealing(&self, inputs: &Inputs) -> Result<(), Error> {
        let (namespace, group) = (&inputs.namespace, &inputs.group);
        let name = names::sealing_secret(group);
        if let Some(present) = self.read(namespace, &name).await? {
            let owned = own("Secret", &meta(inputs, name), &present.metadata);
            return match owned {
                Ok(()) => self.keep_with_volumes(inputs, &present.metadata).await,
                // Somebody who gave the key back by hand may have given it no label. It opens the volumes as it is.
                Err(_) if secret_text(&present, SEALING_KEY).is_some_and(|key| is_key(&key)) => {
                    Ok(())
                }
                Err(error) => Err(error),
            };
        }
        for ordinal in 0..MOST_REPLICAS {
            let claim = names::volume_claim(group, ordinal);
            let found = api::read(&self.client, CLAIM, namespace, &claim).await?;
            let holds_state = |claim: PersistentVolumeClaim| {
                claim.metadata.deletion_timestamp.is_none()
                    && ownership::is_claim_of(group, &claim.metadata)
            };
            if found.is_some_and(holds_state) {
                return Err(Error::Irreplaceable(format!(
                    "Secret `{name}` with the key that seals the volumes is gone, and volume `{claim}` is there: restore the Secret, or delete the volumes of all key servers to start over"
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
        // An error also when somebody was quicker: the next look tells whether theirs is the key.
        let created = api.create(&parameters, &secret).await.map(drop);
        created.doing(|| format!("create Secret {namespace}/{name}"))
    }

    /// Lets the sealing key go with the group or stay, as the volumes do: that may have changed since it was made, and
    /// volumes that stay without it cannot be opened.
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
        match api::merge(&api, &name, patch).await {
            Ok(_) => Ok(()),
            // Some clusters let only those change an owner who may delete the object. The group does not wait for that.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::warn!(
                    namespace,
                    secret = name,
                    error = %status,
                    "cannot change the owner of the key that seals the volumes; it may be deleted before them or stay after them"
                );
                Ok(())
            }
            Err(error) => {
                Err(error).doing(|| format!("set the owner of Secret {namespace}/{name}"))
            }
        }
    }

    /// The file of pre-shared keys from the user's Secret.
    async fn pre_shared_keys(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Zeroizing<String>, Error> {
        let secret = self.read(namespace, name).await?.ok_or_else(|| {
            Error::UserSecret(format!(
                "there is no Secret `{name}`; make one with the key of the group's pods under `key`"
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

    /// A Secret that the operator writes.
    async fn read_own(&self, inputs: &Inputs, name: &str) -> Result<Option<Secret>, Error> {
        let found = self.read(&inputs.namespace, name).await?;
        if let Some(secret) = &found {
            own("Secret", &meta(inputs, name.to_owned()), &secret.metadata)?;
        }
        Ok(found)
    }

    async fn read(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Error> {
        api::read(&self.client, "Secret", namespace, name).await
    }
}

/// Whether this can be the key that seals volumes.
fn is_key(text: &str) -> bool {
    let digits = text.trim();
    digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn issue_error(error: IssueError) -> Error {
    Error::Authority(AuthorityError::Issue(error))
}

#[cfg(test)]
mod tests;
