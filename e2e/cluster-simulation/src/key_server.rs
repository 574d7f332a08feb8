//! The key servers as their admin API shows them, and an evicted member that keeps registering.

use std::collections::BTreeSet;

use crds::admin::status::GroupStatus;
use crds::policy::GroupPolicy;
use operator_core::key_server::observed_state::ObservedKeyServers;
use serde_json::json;

use crate::manifests::{GROUP, GROUP_ID, parse};

pub(crate) const EVICTED: &str = "FQDN:stolen.example.com";

#[derive(Default)]
pub(crate) struct KeyServers {
    formation: u64,
    pub(crate) policy: Option<GroupPolicy>,
    revision: u64,
    pub(crate) evicted: BTreeSet<String>,
}

impl KeyServers {
    /// Returns whether members can register.
    pub(crate) fn is_open(&self) -> bool {
        self.policy.as_ref().is_some_and(|policy| !policy.is_closed())
    }

    pub(crate) fn lose_state(&mut self) {
        *self = Self { formation: self.formation + 1, ..Self::default() };
    }

    pub(crate) fn put(&mut self, policy: GroupPolicy) -> GroupStatus {
        self.policy = Some(policy);
        self.revision += 1;
        self.status()
    }

    fn status(&self) -> GroupStatus {
        parse(json!({
            "name": GROUP, "groupId": GROUP_ID, "epoch": 0, "generation": 1 + self.evicted.len(),
            "policyRevision": self.revision, "trafficKeys": [], "rekeys": {}, "members": 0,
            "senderIdsUsed": 0, "senderIdsCapacity": 0, "pseudotimeMs": 0,
        }))
    }

    pub(crate) fn observe(&self) -> ObservedKeyServers {
        let primary = json!({
            "name": "cluster-ks-0", "version": env!("CARGO_PKG_VERSION"), "supportsPairKeys": true,
            "formation": self.formation.to_string(), "role": "Primary", "term": 1, "appliedIndex": 1,
            "peers": [], "groups": self.policy.iter().map(|_| self.status()).collect::<Vec<_>>(),
            "uptimeSeconds": 60,
        });
        ObservedKeyServers { servers: [(0, parse(primary))].into(), ..Default::default() }
    }
}
