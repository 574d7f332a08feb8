//! Client for a member's control socket: HTTP with JSON over a Unix socket.

use super::error::LabError;
use super::state::Node;

/// An HTTP response from a member's control socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlResponse {
    pub status: u16,
    pub body: String,
}

/// Sends one request to a member. Fails with [`LabError::Control`] if the socket is missing or the
/// response is not HTTP.
pub fn send_request(node: &Node, method: &str, path: &str) -> Result<ControlResponse, LabError> {
    let failed = |message: String| LabError::Control { node: node.name.clone(), message };
    let socket = node
        .control_socket
        .as_deref()
        .ok_or_else(|| failed("is a key server and has no control socket".to_owned()))?;
    runtime::unix_http::send_request(socket, method, path, String::new())
        .map(|response| ControlResponse {
            status: response.status().as_u16(),
            body: response.into_body(),
        })
        .map_err(|error| failed(format!("no response on {}: {error}", socket.display())))
}

/// Fetches a member's status. Fails with [`LabError::Control`] if there is no response or the body
/// is not JSON.
pub fn fetch_status(node: &Node) -> Result<serde_json::Value, LabError> {
    let response = send_request(node, "GET", "/v1/status")?;
    serde_json::from_str(&response.body).map_err(|error| LabError::Control {
        node: node.name.clone(),
        message: format!("response with status {} is not valid JSON: {error}", response.status),
    })
}

/// Queries a member's `/readyz` endpoint. A ready member has keys and firewall rules, and can
/// receive packets. The error says why the member is not ready.
pub fn check_ready(node: &Node) -> Result<(), String> {
    match send_request(node, "GET", "/readyz") {
        Ok(response) if response.status == 200 => Ok(()),
        Ok(response) => Err(response.body.trim().to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
