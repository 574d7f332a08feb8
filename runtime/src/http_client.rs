//! Sends one HTTP request over an open stream, such as a Unix socket or a port forward.

use std::io;

use http_body_util::{BodyExt, Limited};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Sends a request whose body is JSON or empty, and reads the whole response.
pub async fn send_request(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    method: &str,
    path: &str,
    body: String,
) -> io::Result<Response<String>> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .header("content-type", "application/json")
        .body(body)
        .map_err(io::Error::other)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await;
    let (head, body) = response.map_err(io::Error::other)?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = String::from_utf8(body.map_err(io::Error::other)?.to_bytes().into());
    Ok(Response::from_parts(head, body.map_err(io::Error::other)?))
}
