//! JSON request bodies, responses and errors of the admin API handlers.

use axum::extract::Json;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use crds::admin::error::{ErrorBody, ErrorCode};

pub(super) const MAX_BODY_BYTES: usize = 4 << 20;

/// An error response of the admin API.
pub(super) struct ApiError(ErrorBody);

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, Json(&self.0)).into_response();
        response.extensions_mut().insert(self.0);
        response
    }
}

impl From<ErrorBody> for ApiError {
    fn from(body: ErrorBody) -> Self {
        Self(body)
    }
}

pub(super) fn build_api_error(code: ErrorCode, message: impl Into<String>) -> ApiError {
    ApiError(ErrorBody { code, message: message.into(), primary: None })
}

pub(super) type ApiResult<T> = Result<Json<T>, ApiError>;

pub(super) type JsonBody<T> = Result<Json<T>, JsonRejection>;

pub(super) fn extract_body<T>(body: JsonBody<T>) -> Result<T, ApiError> {
    body.map(|Json(body)| body).map_err(|error| {
        let message = match error.status() {
            StatusCode::PAYLOAD_TOO_LARGE => {
                format!("the request body exceeds the limit of {} MiB", MAX_BODY_BYTES >> 20)
            }
            _ => crds::text::to_single_line(&error.body_text()),
        };
        build_api_error(ErrorCode::BadRequest, message)
    })
}

/// Validates a client-supplied name before it is stored and replicated.
pub(super) fn check_name(field: &str, name: &str, max_bytes: usize) -> Result<(), ApiError> {
    if name.len() > max_bytes || name.contains(char::is_control) {
        let message =
            format!("{field}: must have at most {max_bytes} bytes and no control characters");
        return Err(build_api_error(ErrorCode::BadRequest, message));
    }
    Ok(())
}
