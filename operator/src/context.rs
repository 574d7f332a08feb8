//! State shared by all components of the operator.

use std::collections::HashSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use kube::Client;
use operator_core::cluster::feeds::Feeds;
use operator_core::feed::MembershipTopic;
use operator_core::resources::group_sharing::GroupKey;
use runtime::health::Health;
use tokio::task::JoinSet;

use crate::ca::CaStore;
use crate::cache::cluster_cache::ClusterCache;
use crate::cli::Arguments;
use crate::k8s::events::EventPublisher;
use crate::metrics::Metrics;

/// Clients, caches and settings shared by all components of the operator.
///
/// A clone copies only a pointer, because each open request of a member holds several clones.
#[derive(Clone)]
pub struct Context(Arc<ContextInner>);

impl Deref for Context {
    type Target = ContextInner;

    fn deref(&self) -> &ContextInner {
        &self.0
    }
}

/// The contents of a [`Context`].
pub struct ContextInner {
    pub client: Client,
    pub arguments: Arguments,
    /// Watch caches of cluster objects.
    pub cache: ClusterCache,
    /// Only the leader has feeds. Lock the index first, then these, then `traffic`.
    pub feeds: Mutex<Option<Feeds>>,
    pub(crate) traffic: Mutex<crate::traffic::Traffic>,
    /// UIDs of the GroupMembers for which this operator replica has issued a gateway certificate.
    /// The GroupMember controller reads this set to add the `Gateway` condition to their status.
    pub certified_gateways: Arc<Mutex<HashSet<String>>>,
    pub ca_store: CaStore,
    /// Publishes Kubernetes Events on user resources.
    pub events: EventPublisher,
    /// Readiness of this process.
    pub health: Health,
    pub metrics: Metrics,
}

impl Context {
    /// Calls `read` with the topic of a group, if this replica serves its feed.
    pub(crate) fn with_topic<T>(
        &self,
        group: GroupKey<'_>,
        read: impl FnOnce(Option<&MembershipTopic>) -> T,
    ) -> T {
        read(runtime::lock(&self.feeds).as_ref().and_then(|feeds| feeds.topic(group)))
    }

    /// Creates the context and spawns all watches on `tasks`.
    pub fn start(
        client: Client,
        arguments: Arguments,
        health: Health,
        metrics: Metrics,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        Self(Arc::new(ContextInner {
            cache: ClusterCache::start(&client, &arguments, tasks),
            feeds: Mutex::default(),
            traffic: Mutex::default(),
            certified_gateways: Arc::default(),
            ca_store: CaStore::new(client.clone(), &arguments.namespace),
            events: EventPublisher::new(client.clone(), &arguments.pod_name),
            client,
            arguments,
            health,
            metrics,
        }))
    }
}
