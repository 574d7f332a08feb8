//! Issues, renews and revokes the credentials of a site's hosts.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crds::pod::{CHAIN_FILE, GROUP_TRUST_FILE, KEY_FILE};
use sites::ca::{Ca, Certificate, Subject};
use testbed::resources::ValidatedManifests;

use super::Site;
use super::ca::{create_key, format_date, load_or_create_ca, load_or_create_key};
use super::files::Files;
use super::gateways::GATEWAY_FILE;
use super::key_servers::{KEY_SERVER_FILE, key_server_identity};
use super::pre_shared_keys::{EXTRA_PSK_FILE, PSK_FILE, PreSharedKeys};
use super::trust::Trust;
use crate::cluster::error::ClusterError;

/// What the user must know after files were written.
#[derive(Default)]
pub(crate) struct Written {
    pub(crate) notes: BTreeSet<String>,
    /// The directories to copy to their hosts.
    pub(crate) directories: Vec<PathBuf>,
}

/// Changes to a site that are not written yet.
struct Update<'a> {
    site: &'a mut Site,
    files: Files,
    trust: Trust,
    written: Written,
}

fn now() -> i64 {
    runtime::clock::since_epoch().as_secs().cast_signed()
}

impl Site {
    /// Writes the configuration and credentials of every key server and gateway. Writes nothing if
    /// an input is invalid.
    pub(crate) fn write_files(
        &mut self,
        resources: &ValidatedManifests,
    ) -> Result<Written, ClusterError> {
        let mut notes: BTreeSet<_> = self.describe_unlisted_gateways(resources).collect();
        let gateways = self.build_gateways(resources, &mut notes)?;
        let mut keys = PreSharedKeys::read(&self.directory.join(EXTRA_PSK_FILE))?;
        let mut update = Update::start(self)?;
        for gateway in gateways {
            let name = &gateway.config.name;
            let host_name = &gateway.host_name;
            let directory = update.site.host_directory(name);
            notes.extend(
                gateway
                    .describe_changes()
                    .map(|it| format!("restart `{name}` with its new gm.yaml, which changes {it}")),
            );
            if update.site.evicted.values().any(|it| it.contains(&format!("FQDN:{host_name}"))) {
                notes.insert(format!("`{name}` is evicted until you run `site admit`"));
            }
            update.files.put_yaml(directory.join(GATEWAY_FILE), &gateway.config)?;
            match &gateway.certificate_unit {
                Some(unit) => update.issue(name, host_name, unit)?,
                None => keys.insert(
                    host_name,
                    &update.files.load_or_create_secret(directory.join("psk.key"))?,
                ),
            }
            update.written.directories.push(directory);
            update.site.members.insert(name.clone(), host_name.clone());
        }
        // An earlier release may have written an invalid file.
        for old in &update.site.read_pre_shared_keys().unwrap_or_default().0 {
            if keys.0.iter().all(|it| it.identity != old.identity) {
                notes.insert(format!("{PSK_FILE} loses the key of {}, which is neither a GroupMember nor in {EXTRA_PSK_FILE}", old.identity));
            }
        }
        let mut written = update.finish(&keys)?;
        let renewed = self
            .list_expiry_times()?
            .into_iter()
            .filter(|(name, _)| !self.members.contains_key(name));
        notes.extend(renewed.min_by_key(|it| it.1).map(|(name, time)| if name.ends_with("CA") { format!("the certificates expire on {} with the {name}; renew that, and run this command again", format_date(time)) } else { format!("the certificates expire on {}; run this command again to renew them", format_date(time)) }));
        written.notes.extend(notes);
        Ok(written)
    }

    /// Revokes all credentials of a gateway, and gives it new ones.
    pub(crate) fn revoke(&mut self, name: &str) -> Result<Written, ClusterError> {
        let host_name = self.gateway_host_name(name)?;
        let directory = self.host_directory(name);
        let mut keys = self.read_pre_shared_keys()?;
        let mut update = Update::start(self)?;
        if let Some(old) = update.revoke(name)? {
            update.issue(name, &host_name, &old.unit)?;
        }
        if directory.join("psk.key").exists() {
            let key = update.files.create_secret(directory.join("psk.key"));
            if keys.remove(&host_name) {
                keys.insert(&host_name, &key);
            }
        }
        update.written.directories.push(directory);
        update.finish(&keys)
    }

    /// Revokes all credentials of a gateway or key server, and deletes its files.
    pub(crate) fn remove(&mut self, name: &str) -> Result<Written, ClusterError> {
        let mut keys = self.read_pre_shared_keys()?;
        let directory = self.host_directory(name);
        let mut update = Update::start(self)?;
        update.revoke(name)?;
        match update.site.members.remove(name) {
            Some(host_name) => _ = keys.remove(&host_name),
            None => update.site.forget_key_server(name)?,
        }
        let written = update.finish(&keys)?;
        if directory.exists() {
            std::fs::remove_dir_all(&directory)
                .map_err(ClusterError::wrap_io_error("remove", &directory))?;
        }
        Ok(written)
    }

    pub(crate) fn gateway_host_name(&self, name: &str) -> Result<String, ClusterError> {
        self.members.get(name).cloned().ok_or_else(|| {
            let known = self.members.keys().cloned().collect::<Vec<_>>().join(", ");
            ClusterError::Usage(format!(
                "{} has no gateway `{name}`; its gateways are: {known}",
                self.directory.display()
            ))
        })
    }

    pub(crate) fn was_revoked(&self, identity: &str) -> bool {
        let identity = identity.to_ascii_lowercase();
        self.revoked.iter().any(|it| identity.contains(it))
    }

    /// Returns the Unix time at which each certificate in the directory expires.
    pub(crate) fn list_expiry_times(&self) -> Result<Vec<(String, i64)>, ClusterError> {
        let hosts = self
            .host_names()
            .map(|name| (name.clone(), self.host_directory(&name).join(CHAIN_FILE)));
        let others = [
            ("administrator", self.directory.join("admin.pem")),
            ("key servers' CA", self.directory.join("ca.pem")),
            (
                "members' CA",
                self.key_server_directories().next().unwrap_or_default().join(GROUP_TRUST_FILE),
            ),
        ];
        let mut times = Vec::new();
        for (name, path) in hosts.chain(others.map(|(name, path)| (name.to_owned(), path))) {
            times.extend(Certificate::read(&path)?.map(|it| (name, it.expiry)));
        }
        Ok(times)
    }

    fn read_pre_shared_keys(&self) -> Result<PreSharedKeys, ClusterError> {
        PreSharedKeys::read(&self.model_key_server_directory().join(PSK_FILE))
    }
}

impl<'a> Update<'a> {
    fn start(site: &'a mut Site) -> Result<Self, ClusterError> {
        let mut files = Files::default();
        // Members have a CA of their own, so that the admin API does not accept their certificates.
        let mut trust = Trust::load(match &site.member_ca {
            Some((certificate, key)) => Ca::load(certificate, key)?,
            None => load_or_create_ca(&mut files, &site.directory, "member-ca")?,
        })?;
        // This includes the key servers that were just taken off the list.
        for host in std::fs::read_dir(site.host_directory("")).into_iter().flatten().flatten() {
            trust.add_lists_from(&host.path().join(GROUP_TRUST_FILE))?;
        }
        for serials in site.records.issued.values_mut() {
            serials.retain(|_, expiry| *expiry > now());
        }
        site.records.unrecorded_until.retain(|_, time| *time > now());
        Ok(Self { site, files, trust, written: Written::default() })
    }

    /// Reads a host's certificate, and records it if an earlier release issued it.
    fn read_certificate(&mut self, name: &str) -> Result<Option<Certificate>, ClusterError> {
        let found = Certificate::read(&self.site.host_directory(name).join(CHAIN_FILE))?;
        let records = &mut self.site.records;
        if let Some(it) = &found
            && records
                .issued
                .entry(name.to_owned())
                .or_default()
                .insert(it.serial.clone(), it.expiry)
                .is_none()
        {
            records.unrecorded_until.insert(name.to_owned(), it.expiry);
        }
        Ok(found)
    }

    /// Revokes every certificate of a host, because renewals keep its key. Returns the last one.
    fn revoke(&mut self, name: &str) -> Result<Option<Certificate>, ClusterError> {
        let last = self.read_certificate(name)?;
        let records = &self.site.records;
        self.trust.revoke(
            records.issued.get(name).into_iter().flat_map(|it| it.keys().cloned()).collect(),
        )?;
        if let Some(host_name) = self.site.members.get(name) {
            self.site.revoked.insert(host_name.clone());
            self.written.notes.extend(records.unrecorded_until.get(name).map(|time| format!(
                "if an earlier release ran `site init` more than once, `{name}` has certificates that cannot be revoked; then leave it evicted until {}, and give its GroupMember another name",
                format_date(*time)
            )));
        }
        Ok(last)
    }

    /// Issues the certificate with which a host registers, or answers registrations.
    fn issue(&mut self, name: &str, host_name: &str, unit: &str) -> Result<(), ClusterError> {
        let directory = self.site.host_directory(name);
        let old = self.read_certificate(name)?;
        let key = if old.is_some_and(|old| self.trust.revoked_serials().any(|it| *it == old.serial))
        {
            create_key(&mut self.files, directory.join(KEY_FILE))?
        } else {
            load_or_create_key(&mut self.files, directory.join(KEY_FILE))?
        };
        let subject = Subject::in_site(host_name, unit, Some(host_name.to_owned()));
        let issued = self.trust.ca.issue(&subject, &key)?;
        self.files.put(directory.join(CHAIN_FILE), issued.to_pem());
        self.site
            .records
            .issued
            .entry(name.to_owned())
            .or_default()
            .insert(issued.serial, issued.expiry);
        Ok(())
    }

    fn issue_for_tls(
        &mut self,
        ca: &Ca,
        subject: &Subject<'_>,
        stem: PathBuf,
    ) -> Result<(), ClusterError> {
        let key = load_or_create_key(&mut self.files, stem.with_extension("key"))?;
        self.files.put(stem.with_extension("pem"), ca.issue(subject, &key)?.to_pem());
        Ok(())
    }

    /// Renews the files of the administrator and the key servers, and writes everything.
    fn finish(mut self, keys: &PreSharedKeys) -> Result<Written, ClusterError> {
        let ca = load_or_create_ca(&mut self.files, &self.site.directory, "ca")?;
        let admin = Subject::in_site("admin", "administrators", None);
        self.issue_for_tls(&ca, &admin, self.site.directory.join("admin"))?;
        let previous = std::mem::replace(&mut self.site.records.trusted, self.trust.fingerprints());
        if let count @ 2.. = self.site.records.trusted.len() {
            self.written.notes.insert(format!(
                "all hosts trust {count} CAs from {}",
                self.trust.ca.path.display()
            ));
        }
        for (name, address) in self.site.key_server_names_and_ips().collect::<Vec<_>>() {
            let directory = self.site.host_directory(&name);
            let model = if directory.exists() {
                directory.clone()
            } else {
                self.site.model_key_server_directory()
            };
            let subject = Subject::in_site(&name, "key servers", Some(address.to_string()));
            self.issue_for_tls(&ca, &subject, directory.join("tls"))?;
            self.issue(&name, &key_server_identity().value, "key servers")?;
            let mut cas = Certificate::read_all(&model.join("ca.pem"))?;
            cas.retain(|it| it.subject != ca.certificate.subject);
            let files = &mut self.files;
            files.put(
                directory.join("ca.pem"),
                [&ca.certificate]
                    .into_iter()
                    .chain(&cas)
                    .map(Certificate::to_pem)
                    .collect::<String>(),
            );
            files.put(directory.join(GROUP_TRUST_FILE), self.trust.render(&model, &previous)?);
            files.put_yaml(directory.join(PSK_FILE), &keys.0)?;
            files.load_or_create_secret(directory.join("sealing.key"))?;
            files.put_yaml(
                directory.join(KEY_SERVER_FILE),
                &self.site.build_key_server_config(name, address, &model)?,
            )?;
        }
        for name in self.site.members.keys() {
            let directory = self.site.host_directory(name);
            if self.site.records.issued.contains_key(name) || directory.join(CHAIN_FILE).exists() {
                self.files.put(
                    directory.join(GROUP_TRUST_FILE),
                    self.trust.render(&directory, &previous)?,
                );
            }
        }
        // The records come first, so that every certificate on disk can be revoked.
        self.site.save()?;
        self.files.write()?;
        self.written.directories.splice(..0, self.site.key_server_directories());
        Ok(self.written)
    }
}
