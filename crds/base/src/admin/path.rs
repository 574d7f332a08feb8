//! URL paths of the admin API, shared by the server and the client.

/// `GET`: [`ServerStatus`](crate::admin::status::ServerStatus).
pub const STATUS: &str = "/v1/status";

/// Path of the `POST` endpoint that transfers Raft leadership to another key server.
pub const STEP_DOWN: &str = "/v1/step-down";

/// `POST` [`RecoverWithEvictions`](crate::admin::request::RecoverWithEvictions).
pub const RECOVER: &str = "/v1/recover";

/// Returns the URL path of a Raft peer. `DELETE` removes that key server from the cluster.
///
/// Only the primary (Raft leader) handles the request. If the peer is the primary itself, it first
/// transfers leadership and then redirects the client to the new primary.
pub fn peer(name: &str) -> String {
    format!("/v1/peers/{name}")
}

/// `GET`: names of all groups.
pub const GROUPS: &str = "/v1/groups";

/// Returns the path of a group. `PUT` sets the [`GroupPolicy`](crate::policy::GroupPolicy), `GET`
/// returns the [`GroupStatus`](crate::admin::status::GroupStatus), and `DELETE` deletes the group.
pub fn group(name: &str) -> String {
    format!("/v1/groups/{name}")
}

/// Returns the path of a group's active policy (`GET`).
pub fn policy(name: &str) -> String {
    format!("/v1/groups/{name}/policy")
}

/// `GET`: [`MemberRow`](crate::admin::status::MemberRow)s.
pub fn members(name: &str) -> String {
    format!("/v1/groups/{name}/members")
}

/// `POST` [`RekeyRequest`](crate::admin::request::RekeyRequest).
pub fn rekey(name: &str) -> String {
    format!("/v1/groups/{name}/rekey")
}

/// `POST` [`EvictRequest`](crate::admin::request::EvictRequest).
pub fn evict(name: &str) -> String {
    format!("/v1/groups/{name}/evict")
}

/// `POST` [`EvictTogetherRequest`](crate::admin::request::EvictTogetherRequest).
pub fn evict_together(name: &str) -> String {
    format!("/v1/groups/{name}/evict-together")
}

/// `GET`: [`EvictedIdentity`](crate::admin::status::EvictedIdentity)s.
pub fn evicted(name: &str) -> String {
    format!("/v1/groups/{name}/evicted")
}

/// `POST` [`AdmitRequest`](crate::admin::request::AdmitRequest).
pub fn admit(name: &str) -> String {
    format!("/v1/groups/{name}/admit")
}

/// `POST` [`DepartedRequest`](crate::admin::request::DepartedRequest).
pub fn departed(name: &str) -> String {
    format!("/v1/groups/{name}/departed")
}

/// `POST` [`SigningKeyExportRequest`](crate::admin::request::SigningKeyExportRequest).
pub fn signing_key_export(name: &str) -> String {
    format!("/v1/groups/{name}/signing-key/export")
}

/// `POST` [`SigningKeyRotationRequest`](crate::admin::request::SigningKeyRotationRequest).
pub fn signing_key_rotation(name: &str) -> String {
    format!("/v1/groups/{name}/signing-key/rotate")
}

/// `POST` [`SigningKeyImportRequest`](crate::admin::request::SigningKeyImportRequest).
pub fn signing_key_import(name: &str) -> String {
    format!("/v1/groups/{name}/signing-key/import")
}
