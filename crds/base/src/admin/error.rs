//! Error responses of the admin API.

use serde::{Deserialize, Serialize};

/// Body of every response with a status of 400 or above.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ErrorBody {
    /// Stable, machine-readable error code.
    pub code: ErrorCode,
    /// Human-readable error message. States what failed, why, and how to fix it.
    pub message: String,
    /// Admin address (`host:port`) of the primary, if known. Set only by non-primary key servers.
    #[serde(default)]
    pub primary: Option<String>,
}

constructors! {
    ErrorBody(code: ErrorCode, message: impl Into<String>) { primary }
}

/// Stable error codes of the admin API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum ErrorCode {
    /// 409: only the primary handles this request; retry at the address in `primary`.
    NotPrimary,
    /// 503: no quorum of key servers can be reached; nothing was changed.
    NoQuorum,
    /// 404: no group of that name.
    GroupNotFound,
    /// 404: no such member in the group.
    MemberNotFound,
    /// 404: no such key server.
    PeerNotFound,
    /// 422: the policy failed validation; the message gives the field, value, constraint and
    /// remedy.
    InvalidPolicy,
    /// 409: the request conflicts with a concurrent change. The client should fetch the current
    /// state and retry.
    Superseded,
    /// 409: a different signing key already has this label; set `overwrite` to replace that key.
    SigningKeyConflict,
    /// 422: the signing key has an invalid format or size, or the passphrase is invalid.
    InvalidSigningKey,
    /// 400: the request body is invalid for this endpoint.
    BadRequest,
    /// 403: the client certificate grants read-only access.
    Forbidden,
    /// 504: the outcome is unknown, because the Raft commit timed out or the primary (Raft leader)
    /// changed. The request may still take effect. Check the current state before retrying.
    Unknown,
    /// 500: internal error in the key server.
    Internal,
}

impl ErrorCode {
    /// Returns the HTTP status for this error code.
    pub const fn http_status(self) -> u16 {
        match self {
            Self::NotPrimary | Self::Superseded | Self::SigningKeyConflict => 409,
            Self::NoQuorum => 503,
            Self::GroupNotFound | Self::MemberNotFound | Self::PeerNotFound => 404,
            Self::InvalidPolicy | Self::InvalidSigningKey => 422,
            Self::BadRequest => 400,
            Self::Forbidden => 403,
            Self::Unknown => 504,
            Self::Internal => 500,
        }
    }
}
