//! Sends one HTTP request over an open stream, such as a Unix socket or a port forward.

use std::io;

use http_body_util::BodyExt;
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
    send_limited_request(stream, method, path, body, MAX_RESPONSE_BYTES).await
}

/// Works like [`send_request`], and fails once the response's body exceeds `max_bytes`.
pub async fn send_limited_request(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    method: &str,
    path: &str,
    body: String,
    max_bytes: usize,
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
    let (head, mut body) = response.map_err(io::Error::other)?.into_parts();
    // Collecting the frames would cost far more than their bytes if each had only one.
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > max_bytes {
            return Err(io::Error::other(format!("the response has more than {max_bytes} bytes")));
        }
        bytes.extend_from_slice(&data);
    }
    let body = String::from_utf8(bytes);
    Ok(Response::from_parts(head, body.map_err(io::Error::other)?))
}
