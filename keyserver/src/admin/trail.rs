//! Audit logging and authorization for the admin API. Requests that change state or export a key
//! are logged. Read-only clients cannot make such requests.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use crds::admin::error::{ErrorBody, ErrorCode};
use gikev2::crypto::certificate;
use runtime::https::HttpClientInfo;
use runtime::log_event;

use super::response::build_api_error;
use crate::config::AccessRules;
use crate::messages;

/// Maximum number of characters of a client-supplied value in the audit log.
const MAX_FIELD_CHARS: usize = 256;

/// The target of an admin request, such as an evicted member's name. Attached to the HTTP response,
/// and logged as the audit log's `object` field.
#[derive(Clone)]
struct AuditObject(String);

/// Attaches the request's target object to the response, for the audit log.
pub(super) fn with_audit_object(object: impl Into<String>, result: impl IntoResponse) -> Response {
    let mut response = result.into_response();
    response.extensions_mut().insert(AuditObject(object.into()));
    response
}

/// Rejects mutating requests from read-only clients and writes every mutating request to the audit
/// log.
pub(super) async fn authorize_and_audit(
    State(access): State<Arc<AccessRules>>,
    request: Request,
    next: Next,
) -> Response {
    // Skip authorization and audit logging for GET and HEAD requests, which never return secret
    // keys.
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return next.run(request).await;
    }
    let caller = request.extensions().get::<HttpClientInfo>().cloned();
    let subject = caller
        .as_ref()
        .and_then(|caller| certificate::parse_subject(caller.certificate.as_ref()?).ok());
    let request_line = format!("{} {}", request.method(), request.uri().path());
    // Use a separate task so that the request is logged even if the client disconnects before the
    // response.
    let task = tokio::spawn(async move {
        let response = match write_access_denial_reason(&access, subject.as_deref()) {
            Some(reason) => build_api_error(ErrorCode::Forbidden, reason).into_response(),
            None => next.run(request).await,
        };
        write_audit_log_entry(caller.as_ref(), subject.as_deref(), &request_line, &response);
        response
    });
    task.await.unwrap_or_else(|error| {
        build_api_error(ErrorCode::Internal, format!("the request failed: {error}")).into_response()
    })
}

/// Explains why a client has no write access. Returns `None` for an administrator. Access is denied
/// if the client's certificate subject cannot be parsed.
fn write_access_denial_reason(access: &AccessRules, subject: Option<&str>) -> Option<String> {
    let Some(subject) = subject else {
        return Some("the subject of the client's certificate cannot be read".to_owned());
    };
    (!access.is_administrator(subject)).then(|| {
        format!(
            "the certificate of `{subject}` is read-only; making changes or exporting keys requires an administrator certificate (in Kubernetes, the Secret GROUP-admin)"
        )
    })
}

fn write_audit_log_entry(
    caller: Option<&HttpClientInfo>,
    subject: Option<&str>,
    request_line: &str,
    response: &Response,
) {
    let extensions = response.extensions();
    let object = extensions.get::<AuditObject>().map(|object| truncate_log_field(&object.0));
    let object = object.filter(|object| !object.is_empty());
    let error = extensions.get::<ErrorBody>();
    let result = match error {
        Some(error) => format!("{:?}", error.code),
        None if response.status().is_success() => "Done".to_owned(),
        None => response.status().as_u16().to_string(),
    };
    // Log client-supplied values as strings rather than through `Display`, so that line breaks and
    // other control characters are escaped.
    log_event!(
        &messages::ADMIN_REQUEST,
        subject,
        peer = caller.map(|caller| caller.address.to_string()),
        request = truncate_log_field(request_line),
        group = parse_group_name(request_line),
        object,
        result,
        why = error.map(|error| truncate_log_field(&error.message)),
    );
}

/// Extracts the group name from an HTTP request line such as `PUT /v1/groups/NAME`.
fn parse_group_name(request_line: &str) -> Option<&str> {
    let (_, group) = request_line.split_once(" /v1/groups/")?;
    group.split('/').next().filter(|name| name.len() <= MAX_FIELD_CHARS)
}

fn truncate_log_field(text: &str) -> String {
    let mut characters = text.chars();
    let mut start: String = characters.by_ref().take(MAX_FIELD_CHARS).collect();
    if characters.next().is_some() {
        start.push('…');
    }
    start
}
