//! Reconciles the Secrets of a group's key servers. Each Secret is fetched by name. It is written
//! if its content is missing or due for renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, Client};
use operator_core::key_server::build::build_object_meta;
use operator_core::key_server::build::secrets::{
    self, IKE_CERT_CHAIN_FILE, IKE_KEY_FILE, PemCredentials, SEALING_KEY_FILE,
    TLS_CERTIFICATE_FILE, TLS_KEY_FILE,
};
use operator_core::key_server::certificates::{self, DesiredCertificate};
use operator_core::key_server::inputs::{IkeCertificateSource, KeyServerInputs, MAX_REPLICAS};
use operator_core::key_server::ownership::{self, ConflictingObject};
use operator_core::key_server::pre_shared_keys;
use operator_core::objects::names;
use serde_json::json;
use zeroize::Zeroizing;

use crate::ca::read_secret_entry;
use crate::ca::{
    Ca, CaError, CaStore, CertificateUsage, IssuanceError, IssuedCertificate, Subject,
    inspect_certificate,
};
use crate::cache::fetch::PVC_DISPLAY_NAME;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::apply::{Applier, check_ownership, collect_name_conflicts};
use crate::k8s::kube_requests;
use crate::metrics::Metrics;

/// Creates and renews the Secrets of key servers.
#[derive(Clone)]
pub struct SecretReconciler {
    client: Client,
    applier: Applier,
    ca_store: CaStore,
    metrics: Metrics,
}

impl SecretReconciler {
    pub fn new(client: Client, applier: Applier, ca_store: CaStore, metrics: Metrics) -> Self {
        Self { client, applier, ca_store, metrics }
    }

    /// Creates or renews the key servers' Secrets. If `supports_readers` is set, also issues a
    /// read-only admin API certificate.
    ///
    /// Returns a list of name conflicts. An unrelated Secret with a conflicting name is never
    /// modified.
    ///
    /// Fails if an API request fails, a user-provided Secret is invalid, or the volume encryption
    /// key is lost.
    pub async fn reconcile_key_server_secrets(
        &self,
        inputs: &KeyServerInputs,
        supports_readers: bool,
    ) -> Result<Vec<ConflictingObject>, Error> {
        let namespace = &inputs.namespace;
        let group = &inputs.group;
        let updated = self.update_ike_issuers(inputs).await;
        let cas = match self.ca_store.get(namespace, group).await {
            Ok(cas) => cas,
            Err(error) => return Err(updated.err().unwrap_or(error).into()),
        };
        let mut conflicts = Vec::new();
        collect_name_conflicts(&mut conflicts, self.ensure_volume_encryption_key(inputs).await)?;
        let tls = certificates::desired_tls_certificate(inputs);
        let admin = certificates::desired_admin_certificate(inputs);
        let mut tls_secrets = vec![
            (tls, names::tls_secret_name(group), CertificateUsage::Peer),
            (admin, names::admin_secret_name(group), CertificateUsage::Client),
        ];
        if supports_readers {
            let reader = certificates::desired_read_only_certificate(inputs);
            tls_secrets.push((
                reader,
                names::read_only_client_secret_name(group),
                CertificateUsage::Client,
            ));
        }
        for (desired, name, usage) in tls_secrets {
            let ensured = self.ensure_tls_secret(inputs, &cas.tls, &desired, &name, usage);
            collect_name_conflicts(&mut conflicts, ensured.await)?;
        }
        collect_name_conflicts(&mut conflicts, self.ensure_ike_secret(inputs).await)?;
        // Until an invalid `caSecretRef` is mended, the previous CA stays in use.
        updated?;
        Ok(conflicts)
    }

    /// Updates the CAs of all groups on these key servers, and returns the first error.
    async fn update_ike_issuers(&self, inputs: &KeyServerInputs) -> Result<(), CaError> {
        let guests = inputs.trusted_groups.iter().filter(|group| **group != inputs.group);
        let mut result = Ok(());
        for group in [&inputs.group].into_iter().chain(guests) {
            let secret = inputs.ca_secrets.get(group).map(String::as_str);
            let updated = self.ca_store.update_ike_issuers(&inputs.namespace, group, secret);
            result = result.and(updated.await);
        }
        result
    }

    /// Reconciles one TLS certificate Secret, for Raft peers or for an admin API client.
    async fn ensure_tls_secret(
        &self,
        inputs: &KeyServerInputs,
        ca: &Ca,
        desired: &DesiredCertificate,
        name: &str,
        usage: CertificateUsage,
    ) -> Result<(), Error> {
        let secret = self.read_owned_secret(inputs, name).await?;
        let entries = secret.as_ref().and_then(|secret| {
            Some((
                read_secret_entry(secret, TLS_CERTIFICATE_FILE)?,
                read_secret_entry(secret, TLS_KEY_FILE)?,
            ))
        });
        let issued = self.reuse_or_issue_certificate(ca, desired, entries, usage, name)?;
        let pem = PemCredentials {
            certificate: &issued.certificate,
            key: &issued.key,
            trust: ca.certificate(),
        };
        let object = secrets::build_tls_secret(inputs, name.to_owned(), &pem);
        let existing = secret.as_ref().map(|secret| &secret.metadata);
        self.applier.apply_if_changed(&object, existing).await?;
        Ok(())
    }

    /// Returns the resource version of a user-provided Secret without reading its data, or `None`
    /// if it does not exist.
    pub async fn fetch_resource_version(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<String>, Error> {
        let found =
            kube_requests::read_metadata::<Secret>(&self.client, "Secret", namespace, name).await?;
        Ok(found.and_then(|found| found.resource_version))
    }

    /// Reconciles the Secret that holds the key servers' IKE credentials.
    async fn ensure_ike_secret(&self, inputs: &KeyServerInputs) -> Result<(), Error> {
        let namespace = &inputs.namespace;
        let pre_shared_keys = match &inputs.pre_shared_keys {
            Some(name) => Some(self.build_psk_file(namespace, name).await?),
            None => None,
        };
        if inputs.certificate.is_none() && pre_shared_keys.is_none() {
            return Ok(());
        }
        let name = names::ike_secret_name(&inputs.group);
        let secret = self.read_owned_secret(inputs, &name).await?;
        let existing = secret.as_ref().map(|secret| &secret.metadata);
        let keys = pre_shared_keys.as_ref().map(|keys| keys.as_str());
        let object = if let Some(certificate) = &inputs.certificate {
            // Build the CA bundle that key servers use to verify members: the groups' CAs for pods,
            // and user-provided CAs for all other members.
            let mut trust = match certificate {
                IkeCertificateSource::Internal => inputs.linked_cas.clone(),
                IkeCertificateSource::Secret(user_secret) => {
                    self.ca_store.read_user_ca_bundle(namespace, user_secret).await?
                }
            };
            for group in &inputs.trusted_groups {
                match self.ca_store.ike_issuers(namespace, group).await {
                    // A new group whose `caSecretRef` is invalid has no CA yet.
                    Err(CaError::NotCreated(_)) => {}
                    issuers => trust.push_str(&issuers?.trust_bundle()),
                }
            }
            let entries = secret.as_ref().and_then(|secret| {
                Some((
                    read_secret_entry(secret, IKE_CERT_CHAIN_FILE)?,
                    read_secret_entry(secret, IKE_KEY_FILE)?,
                ))
            });
            // Issue a key server certificate even if the user provides one. Running key servers
            // may still use the operator-issued certificate.
            let desired = certificates::desired_ike_certificate(inputs);
            let issuers = self.ca_store.ike_issuers(namespace, &inputs.group).await?;
            let issued = self.reuse_or_issue_certificate(
                issuers.for_key_servers(),
                &desired,
                entries,
                CertificateUsage::Peer,
                &name,
            )?;
            let pem = PemCredentials {
                certificate: &issued.certificate,
                key: &issued.key,
                trust: &trust,
            };
            secrets::build_ike_secret(inputs, Some(&pem), keys)
        } else {
            secrets::build_ike_secret(inputs, None, keys)
        };
        self.applier.apply_if_changed(&object, existing).await?;
        Ok(())
    }

    /// Returns the existing certificate, or issues a new one if it is missing or due for renewal.
    fn reuse_or_issue_certificate(
        &self,
        ca: &Ca,
        desired: &DesiredCertificate,
        entries: Option<(Zeroizing<String>, Zeroizing<String>)>,
        usage: CertificateUsage,
        secret: &str,
    ) -> Result<IssuedCertificate, Error> {
        let now = runtime::clock::since_epoch();
        let summary = entries
            .as_ref()
            .and_then(|(certificate, _)| inspect_certificate(certificate, ca.certificate()));
        let Some(due) =
            certificates::find_issuance_reason(desired, summary.as_ref(), now.as_secs())
        else {
            if let Some((certificate, key)) = entries {
                return Ok(IssuedCertificate { certificate: certificate.to_string(), key });
            }
            return Err(wrap_issuance_error(IssuanceError::InvalidRequest(
                "the certificate's Secret has no private key".to_owned(),
            )));
        };
        tracing::info!(secret, ?due, "issuing certificate");
        self.metrics.certificates.inc();
        let subject = Subject {
            common_name: desired.common_name.clone(),
            organizational_unit: desired.organizational_unit.to_owned(),
            dns_names: desired.dns_names.clone(),
        };
        ca.issue_certificate(&subject, usage, Duration::from_secs(desired.lifetime_seconds), now)
            .map_err(wrap_issuance_error)
    }

    /// Creates the key that encrypts the key servers' volumes, if it does not exist. Fails if
    /// volumes exist without the key, because a new key could not decrypt them.
    async fn ensure_volume_encryption_key(&self, inputs: &KeyServerInputs) -> Result<(), Error> {
        let namespace = &inputs.namespace;
        let group = &inputs.group;
        let name = names::sealing_key_secret_name(group);
        if let Some(existing) = self.read_secret(namespace, &name).await? {
            let ownership_check =
                check_ownership("Secret", &build_object_meta(inputs, name), &existing.metadata);
            return match ownership_check {
                Ok(()) => self.update_volume_key_owner_references(inputs, &existing.metadata).await,
                // Accept a Secret that the operator does not own if it holds a valid key. A
                // manually restored Secret may lack the operator's labels.
                Err(_)
                    if read_secret_entry(&existing, SEALING_KEY_FILE)
                        .is_some_and(|key| is_valid_volume_encryption_key(&key)) =>
                {
                    Ok(())
                }
                Err(error) => Err(error),
            };
        }
        for ordinal in 0..MAX_REPLICAS {
            let claim = names::volume_claim_name(group, ordinal);
            let found =
                kube_requests::read(&self.client, PVC_DISPLAY_NAME, namespace, &claim).await?;
            let holds_state = |claim: PersistentVolumeClaim| {
                claim.metadata.deletion_timestamp.is_none()
                    && ownership::is_key_server_pvc(group, &claim.metadata)
            };
            if found.is_some_and(holds_state) {
                return Err(Error::Irreplaceable(format!(
                    "Secret `{name}` with the volume encryption key is missing, but volume `{claim}` still exists: restore the Secret, or delete the volumes of all key servers to start over"
                )));
            }
        }
        let key = Zeroizing::new(hex::encode(runtime::entropy::bytes::<32>()));
        let secret = secrets::build_sealing_key_secret(inputs, &key);
        let api: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let parameters = PostParams {
            field_manager: Some(operator_core::objects::labels::FIELD_MANAGER.to_owned()),
            ..PostParams::default()
        };
        // Use `create`, which fails if another client has just created the Secret. The next
        // reconcile then validates the key in that Secret.
        let created = api.create(&parameters, &secret).await.map(drop);
        created.api_context(|| format!("create Secret {namespace}/{name}"))
    }

    /// Updates the owner references of the Secret with the volume encryption key. If the key
    /// servers' volumes are retained after the group is deleted, the Secret must be retained too.
    async fn update_volume_key_owner_references(
        &self,
        inputs: &KeyServerInputs,
        existing: &ObjectMeta,
    ) -> Result<(), Error> {
        let namespace = &inputs.namespace;
        let name = names::sealing_key_secret_name(&inputs.group);
        let desired = secrets::build_sealing_key_secret(inputs, "").metadata.owner_references;
        if existing.owner_references == desired {
            return Ok(());
        }
        let api: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let patch = json!({ "metadata": {
            "resourceVersion": existing.resource_version,
            "ownerReferences": desired,
        } });
        match kube_requests::merge_patch(&api, &name, patch).await {
            Ok(_) => Ok(()),
            // Log the 403 and continue, so that the group still reconciles. Some clusters require
            // delete permission to change owner references.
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
                Err(error).api_context(|| format!("set the owner of Secret {namespace}/{name}"))
            }
        }
    }

    /// Builds the key servers' pre-shared key file from the user's Secret.
    async fn build_psk_file(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Zeroizing<String>, Error> {
        let secret = self.read_secret(namespace, name).await?.ok_or_else(|| {
            Error::UserSecret(format!(
                "Secret `{name}` does not exist; create it and store the pods' pre-shared key in an entry named `key`"
            ))
        })?;
        let entries: BTreeMap<String, Vec<u8>> =
            secret.data.into_iter().flatten().map(|(entry, value)| (entry, value.0)).collect();
        let file = pre_shared_keys::render_psk_file(name, namespace, &entries)
            .map_err(|error| Error::UserSecret(error.to_string()));
        for key in entries.into_values() {
            drop(Zeroizing::new(key));
        }
        file
    }

    /// Reads a Secret that the operator manages. Fails if a third-party Secret has the name.
    async fn read_owned_secret(
        &self,
        inputs: &KeyServerInputs,
        name: &str,
    ) -> Result<Option<Secret>, Error> {
        let found = self.read_secret(&inputs.namespace, name).await?;
        if let Some(secret) = &found {
            check_ownership(
                "Secret",
                &build_object_meta(inputs, name.to_owned()),
                &secret.metadata,
            )?;
        }
        Ok(found)
    }

    async fn read_secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Error> {
        kube_requests::read(&self.client, "Secret", namespace, name).await
    }
}

/// Returns whether `text` is a valid sealing key (volume encryption key): 64 hex digits.
fn is_valid_volume_encryption_key(text: &str) -> bool {
    let digits = text.trim();
    digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

fn wrap_issuance_error(error: IssuanceError) -> Error {
    Error::Ca(CaError::Issue(error))
}

#[cfg(test)]
mod tests;
