//! The control socket: an HTTP/1.1 JSON API on a Unix socket, for the host's administrator.
//!
//! Routes: `GET /v1/status`, `POST /v1/reregister` (optional body `{"groupID": 7, "fresh": true}`),
//! `POST /v1/shutdown`, and the metrics endpoint's `/livez`, `/readyz` and `/metrics`. The socket
//! file's permissions are the only access control. No response contains key material.

pub mod access_list;
pub mod client;
pub mod drop_sources;
pub mod report;
pub mod status_text;

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use axum::Json;
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use prometheus_client::registry::Registry;
use runtime::health::Health;
use runtime::shutdown::{Shutdown, ShutdownTrigger};
use serde::Deserialize;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};

use report::Report;

/// Request from the control socket to the member's event loop.
#[derive(Debug)]
pub enum Command {
    Status(oneshot::Sender<Report>),
    Reregister {
        /// Group to re-register with, or `None` for all groups.
        group_id: Option<u32>,
        /// Whether to discard keys and policy first. The member then fails closed until it has
        /// registered.
        fresh: bool,
        /// Reply channel for the number of groups that will re-register.
        reply: oneshot::Sender<usize>,
    },
}

/// Body of `POST /v1/reregister`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct ReregisterRequest {
    #[serde(rename = "groupID")]
    group_id: Option<u32>,
    fresh: bool,
}

/// Binds a private control socket, replacing a stale socket file. Errors: Returns the OS
/// error with the path added. Also fails if another process is listening on the socket.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    let with_path = |error: io::Error| {
        io::Error::new(error.kind(), format!("controlSocket: {}: {error}", path.display()))
    };
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(with_path)?;
    }
    if let Ok(metadata) = std::fs::symlink_metadata(path) {
        if !metadata.file_type().is_socket() {
            return Err(with_path(io::Error::other(
                "the path exists but is not a socket; remove the file or choose another path",
            )));
        }
        if client::describe_listener(path).is_some() {
            return Err(with_path(io::Error::other(
                "another process is listening on this socket; is this member running already?",
            )));
        }
        std::fs::remove_file(path).map_err(with_path)?;
    }
    let listener = UnixListener::bind(path).map_err(with_path)?;
    let permissions = std::fs::Permissions::from_mode(crate::private_mode(0o600));
    std::fs::set_permissions(path, permissions).map_err(with_path)?;
    Ok(listener)
}

/// Serves the control socket until shutdown.
pub async fn serve(
    listener: UnixListener,
    commands: mpsc::Sender<Command>,
    health: Health,
    registry: Arc<Registry>,
    trigger: ShutdownTrigger,
    mut shutdown: Shutdown,
) -> io::Result<()> {
    let endpoint = HandlerState { commands, trigger };
    let router = Router::new()
        .route("/v1/status", get(handle_status_request))
        .route("/v1/reregister", post(handle_reregister_request))
        .route("/v1/shutdown", post(handle_shutdown_request))
        .with_state(endpoint)
        .merge(runtime::observability::router(health, registry));
    axum::serve(listener, router).with_graceful_shutdown(async move { shutdown.wait().await }).await
}

#[derive(Clone)]
struct HandlerState {
    commands: mpsc::Sender<Command>,
    trigger: ShutdownTrigger,
}

impl HandlerState {
    async fn send_command<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        let (sender, reply) = oneshot::channel();
        self.commands.send(command(sender)).await.ok()?;
        reply.await.ok()
    }
}

fn shutting_down_response() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, "the member is shutting down\n").into_response()
}

async fn handle_status_request(State(endpoint): State<HandlerState>) -> Response {
    match endpoint.send_command(Command::Status).await {
        Some(report) => Json(report).into_response(),
        None => shutting_down_response(),
    }
}

async fn handle_reregister_request(State(endpoint): State<HandlerState>, body: Bytes) -> Response {
    let request = if body.is_empty() {
        Ok(ReregisterRequest::default())
    } else {
        serde_json::from_slice(&body)
    };
    let ReregisterRequest { group_id, fresh } = match request {
        Ok(request) => request,
        Err(error) => {
            return (StatusCode::BAD_REQUEST, format!("body: {error}\n")).into_response();
        }
    };
    let response = endpoint.send_command(|reply| Command::Reregister { group_id, fresh, reply });
    match response.await {
        Some(0) => (StatusCode::NOT_FOUND, "no such group\n").into_response(),
        Some(groups) => Json(serde_json::json!({ "groups": groups })).into_response(),
        None => shutting_down_response(),
    }
}

async fn handle_shutdown_request(State(endpoint): State<HandlerState>) -> Response {
    endpoint.trigger.request_shutdown();
    (StatusCode::ACCEPTED, "ending\n").into_response()
}
