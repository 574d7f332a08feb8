//! Asks a member by its control socket: HTTP/1.1 with JSON over a unix socket.

use super::error::LabError;
use super::state::Node;

/// An answer of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

/// Sends one request to a member.
/// Errors: [`LabError::Control`] when the socket is not there or the answer is no HTTP.
pub fn request(node: &Node, method: &str, path: &str) -> Result<Answer, LabError> {
    let failed = |message: String| LabError::Control {
        node: node.name.clone(),
        message,
    };
    let socket = node
        .control_socket
        .as_deref()
        .ok_or_else(|| failed("is a key server and has no control socket".to_owned()))?;
    runtime::unix_http::request(socket, method, path, String::new())
        .map(|response| Answer {
            status: response.status().as_u16(),
            body: response.into_body(),
        })
        .map_err(|error| failed(format!("no answer on {}: {error}", socket.display())))
}

/// The member's state as it tells it.
/// Errors: [`LabError::Control`] when there is no answer, or one that is no JSON.
pub fn status(node: &Node) -> Result<serde_json::Value, LabError> {
    let answer = request(node, "GET", "/v1/status")?;
    serde_json::from_str(&answer.body).map_err(|error| LabError::Control {
        node: node.name.clone(),
        message: format!("status {}, and no JSON: {error}", answer.status),
    })
}

/// Whether the member has keys, its receive path and its firewall rules.
pub fn ready(node: &Node) -> Result<(), String> {
    match request(node, "GET", "/readyz") {
        Ok(answer) if answer.status == 200 => Ok(()),
        Ok(answer) => Err(answer.body.trim().to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
