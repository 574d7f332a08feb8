//! Configures and starts real key server processes for a load test, and creates the group that
//! members join.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::admin::client::Client;
use crds::policy::{GroupPolicy, SignatureAlgorithm};
use key_servers::process::{self, Processes, wait_for_keys};
use key_servers::waiting::retry_until;
use sites::ca::{Ca, Subject};
use testbed::provision::CaFiles as _;

use super::credentials::member_name;
use super::{GROUP_ID, GROUP_NAME};

/// The maximum number of key servers per group.
const MAX_KEY_SERVERS: usize = 8;

/// The keys or CA with which the key servers authenticate members.
pub enum MemberTrust<'a> {
    /// The pre-shared key of each member, by member index.
    PreSharedKeys(&'a [Vec<u8>]),
    Certificates(&'a Ca),
}

/// The group settings of a load test.
#[derive(Debug, Clone, Copy)]
pub struct GroupOptions {
    /// The number of members per unicast rekey batch.
    pub batch_size: u32,
    /// The time to wait for a member's acknowledgement before retransmitting the rekey.
    pub acknowledgement_timeout: Duration,
    /// The number of additional groups, without members, on the same key servers.
    pub other_groups: u32,
}

impl Default for GroupOptions {
    fn default() -> Self {
        let policy = crds::policy::RekeyPolicy::default();
        Self {
            batch_size: policy.batch_size,
            acknowledgement_timeout: Duration::from_millis(
                policy.acknowledgement_timeout_ms.into(),
            ),
            other_groups: 0,
        }
    }
}

/// A set of running key servers, stopped on drop.
pub struct KeyServerCluster {
    processes: Processes,
    indexes: Vec<usize>,
}

impl KeyServerCluster {
    /// Starts `count` key servers from the binary in `bin_dir` and waits until they serve the
    /// group.
    pub async fn start(
        count: usize,
        bin_dir: &Path,
        trust: &MemberTrust<'_>,
        settings: GroupOptions,
    ) -> Result<Self> {
        ensure!(
            (1..=MAX_KEY_SERVERS).contains(&count),
            "the number of key servers must be between 1 and {MAX_KEY_SERVERS}"
        );
        let binary = bin_dir.join("keyserver");
        ensure!(
            binary.is_file(),
            "{} does not exist; build it with `cargo build --workspace --release`",
            binary.display()
        );
        let authentication = match trust {
            MemberTrust::PreSharedKeys(_) => "{ preSharedKeysFile: psk.yaml }",
            MemberTrust::Certificates(_) => {
                "{ certificate: { chainFile: {name}.pem, keyFile: {name}.key, trustFile: ca.pem } }"
            }
        };
        let processes = Processes::prepare_for_load(count, binary, authentication);
        write_credentials(processes.home(), count, trust)?;
        let cluster =
            Self { processes: processes.start_all().await, indexes: (0..count).collect() };
        cluster.create_groups(settings).await?;
        Ok(cluster)
    }

    pub fn ike_addresses(&self) -> Vec<SocketAddr> {
        self.indexes.iter().map(|index| self.processes.ike_address(*index)).collect()
    }

    pub fn pids(&self) -> Vec<u32> {
        self.processes.pids()
    }

    /// Returns an admin client for the current primary, waiting if an election is in progress.
    pub async fn primary(&self) -> Client {
        self.processes.client(&[self.processes.wait_for_primary(&self.indexes).await])
    }

    /// Returns the warning and error lines from the key servers' logs.
    pub fn logged_warnings(&self) -> Vec<String> {
        let mut found = Vec::new();
        for index in &self.indexes {
            let log = self.processes.log(*index);
            let lines = log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR"));
            found.extend(lines.map(|line| format!("ks-{index}: {line}")));
        }
        found
    }

    /// Creates the groups and waits until every key server has their keys.
    async fn create_groups(&self, settings: GroupOptions) -> Result<()> {
        let mut policy = process::policy(GROUP_NAME, GROUP_ID);
        policy.rekey.batch_size = settings.batch_size;
        policy.rekey.acknowledgement_timeout_ms =
            u32::try_from(settings.acknowledgement_timeout.as_millis())?;
        let mut policies = vec![policy.clone()];
        // Generating an RSA key for each other group would take minutes.
        policy.rekey.signature = SignatureAlgorithm::Ed25519;
        policies.extend((1..=settings.other_groups).map(|number| GroupPolicy {
            name: format!("{GROUP_NAME}-{number}"),
            group_id: GROUP_ID + number,
            ..policy.clone()
        }));
        let client = self.processes.client(&self.indexes);
        for policy in &policies {
            retry_until("the group is created", async || client.put_group(policy).await).await;
        }
        for index in &self.indexes {
            let client = self.processes.client(&[*index]);
            for policy in &policies {
                wait_for_keys(&client, &policy.name).await;
            }
        }
        Ok(())
    }
}

fn write_credentials(directory: &Path, count: usize, trust: &MemberTrust<'_>) -> Result<()> {
    let ca = match trust {
        MemberTrust::PreSharedKeys(keys) => {
            return Ok(std::fs::write(directory.join("psk.yaml"), render_psk_file(keys))?);
        }
        MemberTrust::Certificates(ca) => ca,
    };
    std::fs::write(directory.join("ca.pem"), ca.certificate.to_pem())?;
    for index in 0..count {
        let identity = format!("ks-{index}.keyserver.getvpn");
        let file = |suffix| directory.join(format!("ks-{index}.{suffix}"));
        ca.issue_to_files(&Subject::in_lab(&identity, &[&identity]), &file("pem"), &file("key"))?;
    }
    Ok(())
}

/// Renders the key servers' pre-shared key file, with one key per member.
fn render_psk_file(keys: &[Vec<u8>]) -> String {
    let lines = keys.iter().enumerate().map(|(index, key)| {
        let name = member_name(index);
        let key = hex::encode(key);
        format!("- {{ identity: {{ type: FQDN, value: {name} }}, key: {key} }}\n")
    });
    lines.collect()
}
