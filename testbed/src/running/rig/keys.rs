//! Rekeys the lab's first group, evicts members and inspects the active key.

use std::time::{Duration, Instant};

use anyhow::Result;
use crds::admin::request::{EvictRequest, RekeyRequest};

use super::{Rig, WAIT_TIMEOUT};
use crate::admin::LabAdminClient;

impl Rig {
    /// Rekeys the first group, retrying until a key server accepts, and returns the new key
    /// generation.
    ///
    /// If an election leaves the outcome unknown, the retry may cause a second rekey. Fails on
    /// timeout with the key servers' last error.
    pub fn rekey(&self, request: &RekeyRequest) -> Result<u64> {
        let admin = LabAdminClient::new(&self.lab.name)?;
        let group = self.group();
        Self::wait_for("the rekey to be committed", WAIT_TIMEOUT, || {
            let accepted = admin.call_primary_key_server(&self.lab, &group, async |client| {
                client.rekey(&group, request).await
            })?;
            Ok(Some(accepted.generation))
        })
    }

    /// Rekeys the first group and waits until every member sends with a new key. Returns the time
    /// until a key server accepted the request.
    ///
    /// Fails on timeout with the key servers' last error, or with the name of a member that still
    /// uses the old key.
    pub fn rekey_and_wait(&self, request: &RekeyRequest) -> Result<Duration> {
        let members = self.members();
        let before =
            members.iter().map(|node| self.active_spi(&node.name)).collect::<Result<Vec<_>>>()?;
        let start = Instant::now();
        self.rekey(request)?;
        let accepted = start.elapsed();
        for (node, before) in members.iter().zip(before) {
            let description = format!("{} to send with the new key", node.name);
            Self::wait_for(&description, WAIT_TIMEOUT, || {
                let current = self.active_spi(&node.name)?;
                Ok((current.is_some() && current != before).then_some(()))
            })?;
        }
        Ok(accepted)
    }

    /// Evicts a member from the first group, retrying until a key server accepts.
    ///
    /// If an election leaves the outcome unknown, the member list shows whether the eviction
    /// succeeded. Fails on timeout with the key servers' last error.
    pub fn evict(&self, member: &str) -> Result<()> {
        let admin = LabAdminClient::new(&self.lab.name)?;
        let group = self.group();
        let request = EvictRequest { member: self.lab.node(member)?.identity.clone() };
        let mut requested = false;
        Self::wait_for("the eviction to be committed", WAIT_TIMEOUT, || {
            let rows = self.member_rows()?;
            let listed = rows.iter().any(|row| row.identity == request.member);
            if requested && !listed {
                return Ok(Some(()));
            }
            requested |= listed;
            admin.call_primary_key_server(&self.lab, &group, async |client| {
                client.evict(&group, &request).await
            })?;
            Ok(Some(()))
        })
    }

    /// Returns the SPI that a member currently uses for sending.
    pub fn active_spi(&self, name: &str) -> Result<Option<String>> {
        let status = self.member_status(name)?;
        let keys = status["groups"][0]["trafficKeys"].as_array();
        let active = keys.and_then(|keys| keys.iter().find(|key| key["phase"] == "active"));
        Ok(active.and_then(|key| key["spi"].as_str().map(str::to_owned)))
    }
}
