//! Polls the policies of network plugins. Their kinds may be installed at any time, so they are not
//! watched.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::Client;
use operator_core::migration::plugin_policies::{PluginPolicies, Scan};
use runtime::clock;
use tokio::sync::{Mutex, watch};

use crate::error::{Error, KubeResultExt as _};

const POLL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the latest scan. Clones share it.
#[derive(Clone)]
pub struct PluginPolicyCache {
    client: Client,
    latest: watch::Sender<Option<Arc<PluginPolicies>>>,
    /// Start time of that scan. Concurrent callers wait for the lock, and so share a scan.
    scanned_at: Arc<Mutex<Option<Instant>>>,
}

impl PluginPolicyCache {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            latest: watch::Sender::new(None),
            scanned_at: Arc::default(),
        }
    }

    /// Returns `None` before the first scan.
    pub(crate) fn latest(&self) -> Option<Arc<PluginPolicies>> {
        self.latest.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<PluginPolicies>>> {
        self.latest.subscribe()
    }

    /// Returns a scan that started within the last `max_age`.
    pub(crate) async fn get(&self, max_age: Duration) -> Result<Arc<PluginPolicies>, Error> {
        let requested_at = clock::now();
        let mut scanned_at = self.scanned_at.lock().await;
        if let Some((latest, at)) = self.latest().zip(*scanned_at)
            && requested_at.saturating_duration_since(at) <= max_age
        {
            return Ok(latest);
        }
        let (mut scan, started_at) = (Scan::default(), clock::now());
        while let Some(request) = scan.next_request() {
            let handled = scan.handle_response(self.client.request(request).await);
            handled.api_context(|| "find the policies of network plugins".to_owned())?;
        }
        let found = Arc::new(scan.finish());
        self.latest
            .send_if_modified(|it| it.replace(found.clone()).as_ref() != Some(&found));
        *scanned_at = Some(started_at);
        Ok(found)
    }

    /// Never returns.
    pub(super) async fn poll(self) {
        loop {
            let scanned = self.get(POLL_INTERVAL / 2).await;
            let failed = scanned.inspect_err(|error| tracing::warn!(%error, "retrying"));
            tokio::time::sleep(failed.map_or(RETRY_INTERVAL, |_| POLL_INTERVAL)).await;
        }
    }
}
