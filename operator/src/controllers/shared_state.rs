//! State shared by the controllers, including per-group state kept between reconciles.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use operator_core::cluster::group::{CaValidity, GroupMemory};
use operator_core::key_server::admission::KeyServerRestrictions;
use operator_core::key_server::inputs::KeyServerDefaults;
use operator_core::objects::events::PendingEvent;
use runtime::lock;

use super::queue::WorkQueues;
use crate::backoff::Backoff;
use crate::cache::member_lists::MemberLists;
use crate::context::Context;
use crate::k8s::apply::Applier;
use crate::k8s::kube_requests::StaticResource;
use crate::key_server_client::KeyServerConnector;
use crate::messages;
use crate::pki::secrets::SecretReconciler;

/// State shared by all controllers.
pub(super) struct ControllerState {
    pub(super) context: Context,
    pub(super) queues: Arc<WorkQueues>,
    pub(super) backoff: Backoff,
    pub(super) applier: Applier,
    pub(super) secrets: SecretReconciler,
    pub(super) key_servers: KeyServerConnector,
    pub(super) member_lists: MemberLists,
    pub(super) defaults: KeyServerDefaults,
    pub(super) admission: KeyServerRestrictions,
    /// Held by a migrating GroupMember while it waits for its turn to end.
    pub(super) migration_turn: tokio::sync::Mutex<()>,
    group_states: Mutex<HashMap<(String, String), CachedGroupState>>,
}

/// In-memory state of a group, kept between reconciles to avoid redundant requests and duplicate
/// rekeys.
#[derive(Clone, Debug, Default)]
pub(super) struct CachedGroupState {
    /// The `metadata.uid` of the group.
    pub(super) uid: String,
    /// Time when the group's Secrets were last reconciled.
    pub(super) secrets_checked_at: Option<Instant>,
    /// Hash of the inputs to the last Secret reconcile.
    pub(super) secrets_fingerprint: String,
    /// The StatefulSet UID and storage size, recorded when the PVC sizes were last verified.
    pub(super) verified_storage: Option<(String, String)>,
    /// Time at which the key servers were first seen without a primary (Raft leader).
    pub(super) leaderless_since: Option<Instant>,
    pub(super) memory: GroupMemory,
    /// The validity of the members' CA, and when it was read.
    pub(super) ca_validity: Option<(CaValidity, Instant)>,
    /// The last imported signing key: the Secret's `resourceVersion` and the key's fingerprint.
    pub(super) signing_key: Option<(Option<String>, Option<String>)>,
    /// The last handled manual rekey request, as recorded in the group's status.
    pub(super) rekey_request: Option<String>,
}

impl ControllerState {
    pub(super) fn new(context: Context, queues: Arc<WorkQueues>) -> Self {
        let applier = Applier::new(context.client.clone(), context.metrics.clone());
        Self {
            queues,
            backoff: Backoff::default(),
            secrets: SecretReconciler::new(
                context.client.clone(),
                applier.clone(),
                context.ca_store.clone(),
                context.metrics.clone(),
            ),
            key_servers: KeyServerConnector::new(context.ca_store.clone()),
            member_lists: MemberLists::default(),
            defaults: KeyServerDefaults {
                image: context.arguments.key_server_image.clone(),
                image_pull_policy: context
                    .arguments
                    .pull_policy(&context.arguments.key_server_image),
                image_pull_secrets: context.arguments.image_pull_secrets.clone(),
                platform_assigns_ids: context.arguments.platform_assigns_ids,
                operator_namespace: context.arguments.namespace.clone(),
                priority_class: context.arguments.key_server_priority_class.clone(),
                traces: context.arguments.trace_collector(),
            },
            admission: KeyServerRestrictions::default(),
            migration_turn: tokio::sync::Mutex::default(),
            group_states: Mutex::default(),
            applier,
            context,
        }
    }

    /// Publishes the given Kubernetes Events on `object`.
    pub(super) async fn publish_events(
        &self,
        object: &impl StaticResource,
        pending_events: impl IntoIterator<Item = PendingEvent>,
    ) {
        let events = &self.context.events;
        for event in pending_events {
            let message = messages::message_for_reason(event.reason);
            events.log_and_publish(object, message, event.action, &event.note).await;
        }
    }

    /// Returns the cached state of a group. Returns empty state if the group is new or was
    /// recreated with another UID.
    pub(super) fn load_group_state(
        &self,
        namespace: &str,
        group: &str,
        uid: &str,
    ) -> CachedGroupState {
        let group_states = lock(&self.group_states);
        let cached = group_states.get(&(namespace.to_owned(), group.to_owned()));
        match cached {
            Some(group_state) if group_state.uid == uid => group_state.clone(),
            _ => CachedGroupState { uid: uid.to_owned(), ..CachedGroupState::default() },
        }
    }

    pub(super) fn save_group_state(
        &self,
        namespace: &str,
        group: &str,
        group_state: CachedGroupState,
    ) {
        lock(&self.group_states).insert((namespace.to_owned(), group.to_owned()), group_state);
    }

    pub(super) fn remove_group_state(&self, namespace: &str, group: &str) {
        lock(&self.group_states).remove(&(namespace.to_owned(), group.to_owned()));
    }
}
