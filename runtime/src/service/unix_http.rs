//! Blocking HTTP client for Unix sockets, such as a member's control socket.

use std::io;
use std::path::Path;
use std::time::Duration;

use hyper::Response;
use tokio::net::UnixStream;

/// Time limit for a whole request, from connecting to the end of the response body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one request and waits for the response.
pub fn send_request(
    socket: &Path,
    method: &str,
    path: &str,
    body: String,
) -> io::Result<Response<String>> {
    let exchange = async {
        let stream = UnixStream::connect(socket).await?;
        crate::http_client::send_request(stream, method, path, body).await
    };
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, exchange).await? })
    };
    // Run the request on a new thread. The caller's thread may already be inside a tokio runtime,
    // and runtimes cannot be nested.
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
