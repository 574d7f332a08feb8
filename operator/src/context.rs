//! What every part of the operator shares.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};

use kube::Client;
use operator_core::feed::Topic;
use runtime::health::Health;
use tokio::task::JoinSet;

use crate::authority::Authorities;
use crate::cli::Arguments;
use crate::cluster::Cluster;
use crate::events::Events;
use crate::judged::Judgements;
use crate::metrics::Metrics;
use crate::reports::Reports;
use crate::stores::Stores;
use crate::unmarked::Unmarked;

/// What every part of the operator shares. Clones share everything.
#[derive(Clone)]
pub struct Context {
    pub client: Client,
    pub arguments: Arguments,
    /// Objects of the cluster.
    pub stores: Stores,
    /// What follows from the objects of each namespace.
    pub judgements: Judgements,
    /// Pods that have no part in a group.
    pub unmarked: Unmarked,
    /// What members said about themselves.
    pub reports: Reports,
    /// The feeds that this replica serves as the leader, by `NAMESPACE/NAME` of the group.
    pub topics: Arc<Mutex<BTreeMap<String, Topic>>>,
    /// GroupMembers, by `metadata.uid`, for which this replica issued certificates of gateways, until their status says so.
    pub gateways: Arc<Mutex<HashSet<String>>>,
    pub authorities: Authorities,
    /// Events on users' objects.
    pub events: Events,
    /// Readiness of this process.
    pub health: Health,
    pub metrics: Metrics,
    /// What the operator's own pod shows of the cluster.
    pub cluster: Cluster,
}

impl Context {
    /// Starts all watches as `tasks`.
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
