//! Polls the policies of network plugins. Their kinds may be installed at any time, so they are not
//! watched.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::Client;
use operator_core::migration::plugin_policies::Scan;
use runtime::clock;
use tokio::sync::Mutex;

use super::shared_index::SharedIndex;
use crate::error::{Error, KubeResultExt as _};

const POLL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the index's plugin policies current. Clones share their scans.
#[derive(Clone)]
pub struct PluginPolicyCache {
    client: Client,
    index: SharedIndex,
    /// Start time of the latest scan. Concurrent callers wait for the lock, and so share a scan.
    scanned_at: Arc<Mutex<Option<Instant>>>,
}

impl PluginPolicyCache {
    pub(super) fn new(client: &Client, index: &SharedIndex) -> Self {
        Self { client: client.clone(), index: index.clone(), scanned_at: Arc::default() }
    }

    /// Scans unless a scan has started within the last `max_age`.
    pub(crate) async fn refresh(&self, max_age: Duration) -> Result<(), Error> {
        let requested_at = clock::now();
        let mut scanned_at = self.scanned_at.lock().await;
        if scanned_at.is_some_and(|at| requested_at.saturating_duration_since(at) <= max_age) {
            return Ok(());
        }
        let mut scan = Scan::default();
        let started_at = clock::now();
        while let Some(request) = scan.next_request() {
            match self.client.request(request).await {
                Err(kube::Error::Api(status)) if scan.handle_error_status(status.code) => {}
                response => scan.handle_response(
                    &response.api_context(|| "find the policies of network plugins".to_owned())?,
                ),
            }
        }
        self.index.update(|index| index.set_plugin_policies(scan.finish()));
        *scanned_at = Some(started_at);
        Ok(())
    }

    /// Never returns.
    pub(super) async fn poll(self) {
        loop {
            let scanned = self.refresh(POLL_INTERVAL / 2).await;
            let failed = scanned.inspect_err(|error| tracing::warn!(%error, "retrying"));
            tokio::time::sleep(failed.map_or(RETRY_INTERVAL, |()| POLL_INTERVAL)).await;
        }
    }
}
