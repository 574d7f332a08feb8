//! State shared by the controllers, including per-group state kept between reconciles.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crds::v1alpha1::EvictedStatus;
use operator_core::events::Notice;
use operator_core::key_server::admission::Admission;
use operator_core::key_server::inputs::Defaults;
use runtime::lock;

use super::queue::Queues;
use crate::apply::Applier;
use crate::backoff::BackOff;
use crate::context::Context;
use crate::key_server_client::KeyServers;
use crate::kube_requests::Kind;
use crate::member_lists::Observations;
use crate::messages;
use crate::secrets::Secrets;

/// State shared by all controllers.
pub(super) struct Worker {
    pub(super) context: Context,
    pub(super) queues: Arc<Queues>,
    pub(super) back_off: BackOff,
    pub(super) applier: Applier,
    pub(super) secrets: Secrets,
    pub(super) key_servers: KeyServers,
    pub(super) observations: Observations,
    pub(super) defaults: Defaults,
    pub(super) admission: Admission,
    memories: Mutex<HashMap<(String, String), Memory>>,
}

/// In-memory state of a group, kept between reconciles to avoid redundant requests and duplicate
/// rekeys.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// The `metadata.uid` of the group.
    pub(super) uid: String,
    /// Time when the group's Secrets were last reconciled.
    pub(super) secrets_checked: Option<Instant>,
    /// Fingerprint of the inputs from which the Secrets were last reconciled.
    pub(super) secrets_for: String,
    /// The StatefulSet UID and storage size for which all PVCs were verified to request enough
    /// capacity.
    pub(super) volumes_for: Option<(String, String)>,
    /// Time since which the key servers have had no primary.
    pub(super) leaderless_since: Option<Instant>,
    /// The policy active on the key servers: their revision number and the policy's fingerprint.
    pub(super) in_force: Option<(u64, String)>,
    /// Time, member count and key generation of the last member listing.
    pub(super) members_listed: Option<(Instant, u32, u64)>,
    /// The evicted members, as last listed by the key servers.
    pub(super) evicted: Option<EvictedStatus>,
    /// Number of members registered with each key server, as of the last listing.
    pub(super) by_key_server: BTreeMap<String, usize>,
    /// Identities of the group's pods, including deleted pods that the key servers still list.
    pub(super) pods: BTreeSet<String>,
    /// Resource version of the signing key Secret that was last imported, and the fingerprint of
    /// its key.
    pub(super) signing_key: Option<(Option<String>, Option<String>)>,
    /// The last rekey request that was handled, in the form used in the status.
    pub(super) rekey_request: Option<String>,
}

impl Worker {
    pub(super) fn new(context: Context, queues: Arc<Queues>) -> Self {
        let applier = Applier::new(context.client.clone(), context.metrics.clone());
        Self {
            queues,
            back_off: BackOff::default(),
            secrets: Secrets::new(
                context.client.clone(),
                applier.clone(),
                context.authorities.clone(),
                context.metrics.clone(),
            ),
            key_servers: KeyServers::new(context.authorities.clone()),
            observations: Observations::default(),
            defaults: Defaults {
                image: context.arguments.key_server_image.clone(),
                image_pull_policy: context.arguments.image_pull_policy.clone(),
                image_pull_secrets: context.arguments.image_pull_secrets.clone(),
                operator_namespace: context.arguments.namespace.clone(),
                traces: context.arguments.collector(),
            },
            admission: Admission::default(),
            memories: Mutex::default(),
            applier,
            context,
        }
    }

    /// Publishes a Kubernetes Event on `object` for each notice.
    pub(super) async fn emit(&self, object: &impl Kind, notices: impl IntoIterator<Item = Notice>) {
        let events = &self.context.events;
        for notice in notices {
            let message = messages::of(notice.reason);
            events
                .emit(object, message, notice.action, &notice.note)
                .await;
        }
    }

    /// Returns the cached state of a group. Returns empty state if the group is new or was
    /// recreated with another UID.
    pub(super) fn memory(&self, namespace: &str, group: &str, uid: &str) -> Memory {
        let memories = lock(&self.memories);
        let known = memories.get(&(namespace.to_owned(), group.to_owned()));
        match known {
            Some(memory) if memory.uid == uid => memory.clone(),
            _ => Memory {
                uid: uid.to_owned(),
                ..Memory::default()
            },
        }
    }

    pub(super) fn remember(&self, namespace: &str, group: &str, memory: Memory) {
        lock(&self.memories).insert((namespace.to_owned(), group.to_owned()), memory);
    }

    pub(super) fn forget(&self, namespace: &str, group: &str) {
        lock(&self.memories).remove(&(namespace.to_owned(), group.to_owned()));
    }
}
