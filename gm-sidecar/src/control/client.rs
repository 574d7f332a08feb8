//! One request to a member's control socket.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use super::report::Report;

/// How long the member may take.
const LIMIT: Duration = Duration::from_secs(5);

/// Why a member did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{socket}: no answer: {cause}; is the member running?")]
    NoAnswer { socket: String, cause: io::Error },
    /// The answer is not what a member says.
    #[error("{socket}: unexpected answer: {answer}")]
    Unexpected { socket: String, answer: String },
}

/// The state of the member that listens on `socket`.
pub fn status(socket: &Path) -> Result<Report, ClientError> {
    let answer = ask(socket, "GET /v1/status", "")?;
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    serde_json::from_str(body).map_err(|_| unexpected(socket, &answer))
}

/// Has the member that listens on `socket` register again with all its groups. With `fresh` it forgets keys and policy first.
pub fn reregister(socket: &Path, fresh: bool) -> Result<(), ClientError> {
    let wanted = serde_json::json!({ "fresh": fresh }).to_string();
    let answer = ask(socket, "POST /v1/reregister", &wanted)?;
    match answer.split_ascii_whitespace().nth(1) {
        Some("200") => Ok(()),
        _ => Err(unexpected(socket, &answer)),
    }
}

/// Who listens on `socket`, in words; `None` when nobody does.
pub fn listener(socket: &Path) -> Option<String> {
    Some(match listening_process(socket)? {
        0 => "a process".to_owned(),
        number => format!("process {number}"),
    })
}

/// The same as a number, which is 0 for a process of another container.
pub(crate) fn listening_process(socket: &Path) -> Option<i32> {
    let stream = UnixStream::connect(socket).ok()?;
    Some(getsockopt(&stream, PeerCredentials).map_or(0, |peer| peer.pid()))
}

fn ask(socket: &Path, request: &str, body: &str) -> Result<String, ClientError> {
    exchange(socket, request, body).map_err(|cause| ClientError::NoAnswer {
        socket: socket.display().to_string(),
        cause,
    })
}

fn unexpected(socket: &Path, answer: &str) -> ClientError {
    ClientError::Unexpected {
        socket: socket.display().to_string(),
        answer: answer.lines().next().unwrap_or_default().to_owned(),
    }
}

fn exchange(socket: &Path, request: &str, body: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.set_write_timeout(Some(LIMIT))?;
    // HTTP/1.0: the answer ends where the connection does, in one piece.
    let length = body.len();
    write!(
        stream,
        "{request} HTTP/1.0\r\nHost: member\r\nContent-Length: {length}\r\n\r\n{body}"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}
