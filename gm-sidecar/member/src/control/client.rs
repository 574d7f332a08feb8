//! Blocking client for a member's control socket.

use std::io::{self, Read};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use runtime::unix_http;

use super::report::Report;

/// Timeout for a listener to accept a connection. After this time it counts as running.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Error from a control socket request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{socket}: no response from the control socket: {cause}; is the member running?")]
    NoResponse { socket: String, cause: io::Error },
    /// The response has an unexpected status or body.
    #[error("{socket}: unexpected response from the member's control socket: {response}")]
    Unexpected { socket: String, response: String },
}

/// Fetches the status of the member that listens on `socket`.
pub fn fetch_status(socket: &Path) -> Result<Report, ClientError> {
    let body = request(socket, "GET", "/v1/status", String::new())?;
    serde_json::from_str(&body).map_err(|error| unexpected_response(socket, error))
}

/// Makes the member that listens on `socket` re-register with all its groups. With `fresh`, the
/// member discards its keys and policy first.
pub fn reregister(socket: &Path, fresh: bool) -> Result<(), ClientError> {
    let body = serde_json::json!({ "fresh": fresh }).to_string();
    request(socket, "POST", "/v1/reregister", body).map(drop)
}

/// Describes the process that listens on `socket`, for use in messages. Returns `None` if there is
/// no listener.
///
/// A successful `connect` does not prove that a member is running. If a member is killed while it
/// starts `nft`, the child keeps the socket open until it has called `exec`. The kernel then resets
/// the pending connections, whereas a running member accepts and closes them.
pub fn describe_listener(socket: &Path) -> Option<String> {
    let mut stream = UnixStream::connect(socket).ok()?;
    let result = stream
        .set_read_timeout(Some(ACCEPT_TIMEOUT))
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .and_then(|()| stream.read(&mut [0]));
    if result.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset) {
        return None;
    }
    Some(match peer_pid(&stream) {
        0 => "a process".to_owned(),
        pid => format!("process {pid}"),
    })
}

/// Returns the PID of the socket's listener. The PID is 0 if the listener runs in another
/// container.
pub fn listener_pid(socket: &Path) -> Option<i32> {
    Some(peer_pid(&UnixStream::connect(socket).ok()?))
}

fn peer_pid(stream: &UnixStream) -> i32 {
    getsockopt(stream, PeerCredentials).map_or(0, |peer| peer.pid())
}

/// Sends a request and returns the body of a successful response.
fn request(socket: &Path, method: &str, path: &str, body: String) -> Result<String, ClientError> {
    let response = unix_http::send_request(socket, method, path, body)
        .map_err(|cause| ClientError::NoResponse { socket: socket.display().to_string(), cause })?;
    if !response.status().is_success() {
        return Err(unexpected_response(socket, response.status()));
    }
    Ok(response.into_body())
}

fn unexpected_response(socket: &Path, problem: impl ToString) -> ClientError {
    ClientError::Unexpected { socket: socket.display().to_string(), response: problem.to_string() }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixListener;

    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    use super::*;

    #[test]
    fn socket_that_closes_without_accepting_has_no_listener() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("control.sock");
        let listener = UnixListener::bind(&path).expect("bind");
        let server = std::thread::spawn(move || {
            listener.accept().expect("first connection");
            let mut fds = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
            poll(&mut fds, PollTimeout::NONE).expect("second connection");
        });
        let expected = format!("process {}", std::process::id());
        assert_eq!(describe_listener(&path), Some(expected));
        assert_eq!(describe_listener(&path), None);
        server.join().expect("server");
    }
}
