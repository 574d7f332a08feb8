//! The polling loop and the timeout that all tests share.

use std::fmt::Debug;
use std::time::Duration;

/// Timeout for every wait in the tests. It allows for RSA key generation on a busy host.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Repeats `attempt` until it succeeds. Panics with the last error after [`TEST_TIMEOUT`].
pub async fn retry_until<T, E: Debug>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = runtime::clock::now() + TEST_TIMEOUT;
    loop {
        match attempt().await {
            Ok(found) => return found,
            Err(last) => assert!(
                runtime::clock::now() < deadline,
                "timed out waiting until {what}: {last:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Polls the asynchronous `check` until it returns a value.
pub async fn poll_until<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    retry_until(what, async || check().await.ok_or("not yet")).await
}

/// Polls `check` until it returns a value.
pub async fn wait_until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    poll_until(what, async || check()).await
}
