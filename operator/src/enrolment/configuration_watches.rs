//! Serves the requests for a new configuration that members send on the feed.

use std::collections::HashMap;
use std::time::Duration;

use crds::feed::{ConfigurationWatch, EncodedMessage, IDLE_TIMEOUT, Response, encode};
use crds::node_member::PodName;
use operator_core::cluster::ReportSource;
use runtime::{clock, json_lines};
use tokio::sync::mpsc::WeakSender;
use tokio::task::{AbortHandle, JoinSet};

use super::EnrolmentState;
use super::caller::{AuthenticatedPod, StreamOwner};
use super::member_config::{next_for_host, next_for_pod, record_report};

/// Time that a node agent has to restart a member before the pod counts as having no keys.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the pods of one node agent. The kubelet's default is 110.
const MAX_PODS_PER_STREAM: usize = 1024;

/// The open requests of one stream. Dropping this cancels them.
pub(super) struct ConfigurationWatches {
    enrolment: EnrolmentState,
    owner: StreamOwner,
    /// Weak, because the feed closes a stream by dropping its own sender.
    queue: WeakSender<EncodedMessage>,
    /// The latest request of each pod, by UID.
    pods: HashMap<String, (PodName, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl ConfigurationWatches {
    pub(super) fn new(
        enrolment: EnrolmentState,
        owner: StreamOwner,
        queue: &json_lines::Sender,
    ) -> Self {
        Self {
            enrolment,
            owner,
            queue: queue.downgrade(),
            pods: HashMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Replaces the pod's previous request.
    pub(super) fn start(&mut self, mut watch: Box<ConfigurationWatch>) {
        let pod = match &self.owner {
            StreamOwner::Agent { .. } => watch.pod.clone(),
            StreamOwner::Sidecar(pod) => pod.clone(),
            StreamOwner::Host(host) => host.key.clone(),
        };
        self.cancel(&pod.uid);
        if self.pods.len() >= MAX_PODS_PER_STREAM {
            self.pods.retain(|_, (_, task)| !task.is_finished());
        }
        if self.pods.len() >= MAX_PODS_PER_STREAM {
            return;
        }
        let enrolment = self.enrolment.clone();
        let owner = self.owner.clone();
        let queue = self.queue.clone();
        let uid = pod.uid.clone();
        let task = self.tasks.spawn(async move {
            let mut reservation = None;
            let result = async {
                let context = &enrolment.context;
                let report = std::mem::take(&mut watch.report).within_limits();
                if let StreamOwner::Host(host) = &owner {
                    record_report(context, &host.key, &report, ReportSource::Feed);
                    return next_for_host(context, host, &watch.revision).await;
                }
                let caller = AuthenticatedPod::from_watch(context, &owner, &watch).await?;
                record_report(context, &caller.key, &report, ReportSource::Feed);
                let response;
                (response, reservation) =
                    next_for_pod(&enrolment, caller, &watch.revision, &report).await?;
                Ok(response)
            };
            let result = result.await.map(Box::new).map_err(Into::into);
            let line = encode(&Response::Configured { pod: uid, result });
            if let Some(queue) = queue.upgrade() {
                let _ = queue.send(line).await;
            }
            // The member's next request shows that the line has arrived, and cancels this task.
            if reservation.is_some() {
                tokio::time::sleep(IDLE_TIMEOUT).await;
            }
        });
        self.pods.insert(pod.uid.clone(), (pod, task));
    }

    /// Handles the exit of a pod's member. Unless another member reports in time, on this stream or
    /// that of a new node agent, the pod's last report no longer holds.
    pub(super) fn handle_leave(&mut self, uid: &str) {
        let Some(pod) = self.cancel(uid) else { return };
        let context = self.enrolment.context.clone();
        let owner = self.owner.clone();
        let left_at = clock::now();
        self.tasks.spawn(async move {
            tokio::time::sleep(RESTART_TIMEOUT).await;
            let index = &context.cache.index;
            if index.read(|view| {
                view.pod(&pod.namespace, &pod.name).is_some_and(|pod| owner.runs_member_of(pod))
            }) {
                index.update(|index| index.record_exit(&pod, left_at, clock::now()));
            }
        });
    }

    fn cancel(&mut self, uid: &str) -> Option<PodName> {
        while self.tasks.try_join_next().is_some() {}
        let (pod, task) = self.pods.remove(uid)?;
        task.abort();
        Some(pod)
    }
}
