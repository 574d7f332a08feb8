//! What the controllers share, and what they remember of each group.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crds::v1alpha1::EvictedStatus;
use operator_core::events::Notice;
use operator_core::key_server::admission::Admission;
use operator_core::key_server::inputs::Defaults;
use runtime::lock;

use super::queue::Queues;
use crate::api::Kind;
use crate::apply::Applier;
use crate::back_off::BackOff;
use crate::context::Context;
use crate::key_servers::KeyServers;
use crate::messages;
use crate::observations::Observations;
use crate::secrets::Secrets;

/// What the controllers share.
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

/// What is remembered of a group from one look to the next. It saves questions, and rekeys that were made already.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// `metadata.uid` of the group this is about.
    pub(super) uid: String,
    /// When its Secrets were last looked at.
    pub(super) secrets_checked: Option<Instant>,
    /// Name of the inputs that this was for.
    pub(super) secrets_for: String,
    /// The StatefulSet whose volume claims were seen to ask for all that is wanted: its `metadata.uid`, and the size.
    pub(super) volumes_for: Option<(String, String)>,
    /// Since when there has been no primary.
    pub(super) leaderless_since: Option<Instant>,
    /// The policy the key servers hold: its revision as they count, and its fingerprint.
    pub(super) in_force: Option<(u64, String)>,
    /// When the members were last listed, and for how many of them at which generation.
    pub(super) members_listed: Option<(Instant, u32, u64)>,
    /// Who was evicted, as last listed.
    pub(super) evicted: Option<EvictedStatus>,
    /// Members by the key server they registered with, as last listed.
    pub(super) by_key_server: BTreeMap<String, usize>,
    /// Identities of the group's pods, and of earlier ones whose members are listed still.
    pub(super) pods: BTreeSet<String>,
    /// Version of the Secret whose signing key was last seen to be the group's, and the key's fingerprint.
    pub(super) signing_key: Option<(Option<String>, Option<String>)>,
    /// The request for a rekey that was acted on last, as the status tells it.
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

    /// Writes Events on `object`.
    pub(super) async fn emit(&self, object: &impl Kind, notices: impl IntoIterator<Item = Notice>) {
        let events = &self.context.events;
        for notice in notices {
            let message = messages::of(notice.reason);
            events
                .emit(object, message, notice.action, &notice.note)
                .await;
        }
    }

    /// What is remembered of a group; nothing of an earlier one of its name.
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
