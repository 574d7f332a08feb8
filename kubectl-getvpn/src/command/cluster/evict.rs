//! The `evict` command on a cluster.

use std::process::ExitCode;
use std::time::Duration;

use crds::v1alpha1::EvictedStatus;
use operator_core::resources::group_sharing::key_server_owner_group_name;
use runtime::clock;

use super::ClusterSession;
use super::protect::progress::wait_until_or_advise;
use crate::cluster::resources::get_group;
use crate::command::{CommandError, admin, exit_code_for_checks};

/// Time for the operator to poll the key servers several times.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

impl ClusterSession {
    /// Evicts a member. If the key servers lose their data with their pods, the eviction lasts only
    /// once the operator has recorded it.
    pub(super) async fn evict(&self, name: &str, member: String) -> Result<ExitCode, CommandError> {
        let servers = self.connect_to_key_servers(name).await?;
        let code = admin::evict_member(&servers, name, member).await?;
        let owner = key_server_owner_group_name(&get_group(&self.connection, name).await?);
        let key_servers = get_group(&self.connection, &owner).await?.spec.key_servers;
        if !key_servers.is_some_and(|key_servers| key_servers.storage.is_empty_dir()) {
            return Ok(code);
        }
        let is_recorded = async || {
            let evicted = servers.request(async |client| client.evicted(name).await).await?;
            let status = get_group(&self.connection, name).await?.status;
            let recorded = status.and_then(|status| status.evicted);
            let has_all = |recorded: EvictedStatus| {
                evicted.iter().all(|identity| recorded.identities.contains(&identity.exact))
            };
            Ok(if recorded.is_some_and(has_all) {
                Ok(())
            } else {
                Err("waiting for the operator".to_owned())
            })
        };
        let advice = "The member is evicted until all key servers lose their pods together. Check that the operator runs, and that the group has at most 1,000 evictions";
        let deadline = clock::now() + RECORD_TIMEOUT;
        let subject = "record in the group's status";
        Ok(if wait_until_or_advise(subject, deadline, advice, is_recorded).await? {
            code
        } else {
            exit_code_for_checks(false)
        })
    }
}
