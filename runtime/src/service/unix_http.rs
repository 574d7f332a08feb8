//! Blocking HTTP client for Unix sockets, such as a member's control socket.

use std::io;
use std::path::Path;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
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
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .body(body)
        .map_err(io::Error::other)?;
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            tokio::time::timeout(REQUEST_TIMEOUT, send_request_async(socket, request)).await?
        })
    };
    // Run the request on a new thread. The caller's thread may already be inside a tokio runtime,
    // and runtimes cannot be nested.
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn send_request_async(
    socket: &Path,
    request: Request<String>,
) -> io::Result<Response<String>> {
    let stream = TokioIo::new(UnixStream::connect(socket).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream)
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await;
    let (head, body) = response.map_err(io::Error::other)?.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let body = String::from_utf8(body.into()).map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body))
}
