//! State shared by all components of the operator.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};

use kube::Client;
use operator_core::feed::Topic;
use runtime::health::Health;
use tokio::task::JoinSet;

use crate::ca::Authorities;
use crate::cli::Arguments;
use crate::cluster_addresses::Cluster;
use crate::cluster_cache::Stores;
use crate::events::Events;
use crate::metrics::Metrics;
use crate::reports::Reports;
use crate::unwatched_pods::Unmarked;
use crate::validation_cache::Judgements;

/// Clients, caches and settings shared by all components of the operator. Clones share the same
/// state.
#[derive(Clone)]
pub struct Context {
    pub client: Client,
    pub arguments: Arguments,
    /// Watch caches of cluster objects.
    pub stores: Stores,
    /// Cached validation results for each namespace.
    pub judgements: Judgements,
    /// Pods that belong to no group and are therefore not watched.
    pub unmarked: Unmarked,
    /// Status reports received from members.
    pub reports: Reports,
    /// The feeds that this replica serves as the leader, by `NAMESPACE/NAME` of the group.
    pub topics: Arc<Mutex<BTreeMap<String, Topic>>>,
    /// UIDs of the GroupMembers for which this replica has issued a gateway certificate that their
    /// status does not record yet.
    pub gateways: Arc<Mutex<HashSet<String>>>,
    pub authorities: Authorities,
    /// Publishes Kubernetes Events on user resources.
    pub events: Events,
    /// Readiness of this process.
    pub health: Health,
    pub metrics: Metrics,
    /// The cluster's DNS and API server addresses.
    pub cluster: Cluster,
}

impl Context {
    /// Creates the context and spawns all watches on `tasks`.
    pub fn start(
        client: Client,
        arguments: Arguments,
        health: Health,
        metrics: Metrics,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        Self {
            stores: Stores::start(&client, &arguments, tasks),
            judgements: Judgements::default(),
            unmarked: Unmarked::default(),
            reports: Reports::default(),
            topics: Arc::default(),
            gateways: Arc::default(),
            authorities: Authorities::new(client.clone(), &arguments.namespace),
            events: Events::new(client.clone(), &arguments.pod_name),
            client,
            arguments,
            health,
            metrics,
            cluster: Cluster::around_this_process(),
        }
    }
}
