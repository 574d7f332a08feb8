//! The IKE CAs of a group that has used `caSecretRef`.
//!
//! cert-manager overwrites a CA when it renews it, but the old one must issue until the new one is
//! trusted. A Secret in the operator's namespace therefore has copies. Other groups have none.

use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use operator_core::cluster::group::CaValidity;
use operator_core::key_server::ca_rotation::{CaPeriod, CaRoles, assign_roles, overlap_end};
use operator_core::objects::{labels, names};
use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

use super::inspect::inspect_certificate;
use super::issue::Ca;
use super::{
    CaError, CaStore, MAX_MEMBER_CERTIFICATE_LIFETIME_SECONDS, read_secret_entry, user_ca,
};

pub(super) const SECRET_TYPE: &str = "getvpn.dev/issuers";
/// A list of [`Record`]s, oldest first. The name has the version of the format.
const ENTRY: &str = "issuers.1.json";

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// In Unix seconds.
    since: u64,
    /// The certificate and key in PEM, or `None` for the operator's own CA.
    pem: Option<(String, String)>,
    /// See [`CaPeriod::trusted_until`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trusted_until: Option<u64>,
}

/// The CAs that certify a group's members and key servers now.
pub struct IkeIssuers {
    cas: Vec<Arc<Ca>>,
    periods: Vec<CaPeriod>,
    roles: CaRoles,
}

impl IkeIssuers {
    pub fn for_members(&self) -> &Ca {
        &self.cas[self.roles.for_members]
    }

    pub fn for_key_servers(&self) -> &Ca {
        &self.cas[self.roles.for_key_servers]
    }

    /// Returns the validity of the CA that all certificates will come from in the end.
    pub fn newest_validity(&self) -> Option<CaValidity> {
        let certificate = self.cas.last()?.certificate();
        let found = inspect_certificate(certificate, certificate)?;
        Some(CaValidity { not_before: found.not_before, not_after: found.not_after })
    }

    /// Returns the trusted CAs in PEM. The newest is first, because a validator takes the first
    /// match, and a renewed CA can have the same name and key.
    pub fn trust_bundle(&self) -> String {
        let trusted = self.roles.trusted.iter().rev();
        trusted.map(|index| self.cas[*index].certificate()).collect()
    }

    /// Returns those of its `records` that are still trusted.
    fn retain_trusted(&self, records: Vec<Record>) -> Vec<Record> {
        let is_trusted = |index: usize| self.roles.trusted.contains(&index);
        let mut kept = Vec::new();
        for (index, mut record) in records.into_iter().enumerate() {
            // The end of an overlap follows from the next record, and must outlast it.
            if !is_trusted(index + 1) {
                let lifetime = MAX_MEMBER_CERTIFICATE_LIFETIME_SECONDS;
                record.trusted_until = overlap_end(&self.periods, index, lifetime);
            }
            if is_trusted(index) {
                kept.push(record);
            }
        }
        kept
    }
}

impl CaStore {
    /// Fails with [`CaError::NotCreated`] if the group's own CAs do not exist yet.
    pub async fn ike_issuers(&self, namespace: &str, group: &str) -> Result<IkeIssuers, CaError> {
        let name = names::issuers_secret_name(namespace, group);
        let (own, stored) = tokio::join!(self.get(namespace, group), self.secrets.get_opt(&name));
        let records = parse_records(&name, stored?.as_ref())?;
        resolve(&name, &records, &own?.ike, self.now().as_secs())
    }

    /// Starts to replace the group's CA if it is not the one in `user_secret`, or the operator's
    /// own without that. Also creates the operator's own CAs, and forgets those that are replaced.
    pub async fn update_ike_issuers(
        &self,
        namespace: &str,
        group: &str,
        user_secret: Option<&str>,
    ) -> Result<(), CaError> {
        let name = names::issuers_secret_name(namespace, group);
        let now = self.now();
        let mut pem = None;
        if let Some(user_secret) = user_secret {
            let secrets = Api::<Secret>::namespaced(self.client.clone(), namespace);
            let (certificate, key) = secrets
                .get_opt(user_secret)
                .await?
                .ok_or_else(|| "does not exist".to_owned())
                .and_then(|secret| user_ca::read(&secret, namespace, group, now))
                .map_err(|problem| CaError::InvalidUserCa {
                    secret: user_secret.to_owned(),
                    problem,
                })?;
            pem = Some((certificate, key.to_string()));
        }
        let stored = self.secrets.get_opt(&name).await?;
        let mut records = parse_records(&name, stored.as_ref())?;
        let is_changed = records.last().is_none_or(|last| last.pem != pem);
        if is_changed {
            records.push(Record { since: now.as_secs(), pem, trusted_until: None });
        }
        let count = records.len();
        match self.get(namespace, group).await {
            Ok(own) => {
                let issuers = resolve(&name, &records, &own.ike, now.as_secs())?;
                records = issuers.retain_trusted(records);
            }
            // The operator's own CA has issued nothing that needs an overlap.
            Err(CaError::NotCreated(_)) if stored.is_none() => drop(records.drain(..count - 1)),
            Err(CaError::NotCreated(_)) => {}
            Err(error) => return Err(error),
        }
        if is_changed || records.len() < count {
            self.save_records(name, group, stored, &records).await?;
        }
        self.get_or_create(namespace, group).await.map(drop)
    }

    async fn save_records(
        &self,
        name: String,
        group: &str,
        stored: Option<Secret>,
        records: &[Record],
    ) -> kube::Result<()> {
        let json = serde_json::to_vec(records).map_err(kube::Error::SerdeError)?;
        let data = [(ENTRY.to_owned(), ByteString(json))].into();
        if let Some(stored) = stored {
            let metadata = json!({ "resourceVersion": stored.resource_version() });
            let patch = Patch::Merge(json!({ "metadata": metadata, "data": data }));
            let parameters = PatchParams::default();
            return self.secrets.patch(&name, &parameters, &patch).await.map(drop);
        }
        let mut secret =
            Secret { type_: Some(SECRET_TYPE.to_owned()), data: Some(data), ..Secret::default() };
        secret.metadata.name = Some(name);
        secret.metadata.labels = Some(labels::for_group(group));
        let created = self.secrets.create(&PostParams::default(), &secret).await;
        created.map(drop)
    }
}

fn to_invalid_secret(name: &str, cause: &dyn ToString) -> CaError {
    CaError::InvalidCaSecret { secret: name.to_owned(), cause: cause.to_string() }
}

fn parse_records(name: &str, secret: Option<&Secret>) -> Result<Vec<Record>, CaError> {
    let Some(secret) = secret else {
        return Ok(vec![Record::default()]);
    };
    let json: Zeroizing<String> = read_secret_entry(secret, ENTRY).unwrap_or_default();
    let records = serde_json::from_str::<Vec<Record>>(&json).ok();
    records
        .filter(|records| !records.is_empty())
        .ok_or_else(|| to_invalid_secret(name, &format!("`{ENTRY}` is missing or invalid")))
}

fn resolve(name: &str, records: &[Record], own: &Arc<Ca>, now: u64) -> Result<IkeIssuers, CaError> {
    let load = |record: &Record| match &record.pem {
        Some((certificate, key)) => Ca::load(certificate, key).map(Arc::new),
        None => Ok(Arc::clone(own)),
    };
    let cas: Result<Vec<_>, _> = records.iter().map(load).collect();
    let cas = cas.map_err(|error| to_invalid_secret(name, &error))?;
    let periods: Vec<_> = records
        .iter()
        .zip(&cas)
        .map(|(record, ca)| CaPeriod {
            since: record.since,
            not_after: ca.not_after(),
            trusted_until: record.trusted_until,
        })
        .collect();
    // The group's own lifetime may have been longer when its members last renewed.
    let roles = assign_roles(&periods, MAX_MEMBER_CERTIFICATE_LIFETIME_SECONDS, now);
    Ok(IkeIssuers { cas, periods, roles })
}

#[cfg(test)]
mod tests;
