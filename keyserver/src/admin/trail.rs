//! Who asked for what: each request that may change something, or give out a key, is told in the log. Clients whose certificate
//! is for reading alone are refused here.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use crds::admin::error::{ErrorBody, ErrorCode};
use gikev2::crypto::certificate;
use runtime::https::Caller;
use runtime::tell;

use super::response::refuse;
use crate::config::Access;
use crate::messages;

/// Most characters of what a client wrote in one line of the log.
const LONGEST: usize = 256;

/// What a request is about beside what its path says.
#[derive(Clone)]
struct Object(String);

/// Lets the trail say what the request with this answer was about.
pub(super) fn about(object: impl Into<String>, answer: impl IntoResponse) -> Response {
    let mut response = answer.into_response();
    response.extensions_mut().insert(Object(object.into()));
    response
}

/// Passes requests on, except those of readers that would change something.
pub(super) async fn follow(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    // No answer to a GET holds a key.
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return next.run(request).await;
    }
    let caller = request.extensions().get::<Caller>().cloned();
    let subject = caller
        .as_ref()
        .and_then(|caller| certificate::subject(caller.certificate.as_ref()?).ok());
    let asked = format!("{} {}", request.method(), request.uri().path());
    // In a task of its own: who hangs up before the answer is in the log all the same.
    let answered = tokio::spawn(async move {
        let response = match refusal(&access, subject.as_deref()) {
            Some(refusal) => refuse(ErrorCode::Forbidden, refusal).into_response(),
            None => next.run(request).await,
        };
        write(caller.as_ref(), subject.as_deref(), &asked, &response);
        response
    });
    answered.await.unwrap_or_else(|error| {
        refuse(ErrorCode::Internal, format!("the request failed: {error}")).into_response()
    })
}

/// Why a client may change nothing, if it may not. One without a readable certificate is nobody.
fn refusal(access: &Access, subject: Option<&str>) -> Option<String> {
    let Some(subject) = subject else {
        return Some("the subject of the client's certificate cannot be read".to_owned());
    };
    (!access.is_administrator(subject)).then(|| {
        format!(
            "the certificate of `{subject}` is for reading alone; changes and keys need that of an administrator, in Kubernetes the Secret GROUP-admin"
        )
    })
}

fn write(caller: Option<&Caller>, subject: Option<&str>, asked: &str, response: &Response) {
    let extensions = response.extensions();
    let object = extensions.get::<Object>().map(|object| cut(&object.0));
    let object = object.filter(|object| !object.is_empty());
    let error = extensions.get::<ErrorBody>();
    let result = match error {
        Some(error) => format!("{:?}", error.code),
        None if response.status().is_success() => "Done".to_owned(),
        None => response.status().as_u16().to_string(),
    };
    // All that a client wrote is a string here, and no `Display`: so the log escapes line breaks and the like.
    tell!(
        &messages::ADMIN_REQUEST,
        subject,
        peer = caller.map(|caller| caller.address.to_string()),
        request = cut(asked),
        group = group(asked),
        object,
        result,
        why = error.map(|error| cut(&error.message)),
    );
}

/// The group that a path names.
fn group(asked: &str) -> Option<&str> {
    let (_, group) = asked.split_once(" /v1/groups/")?;
    group.split('/').next().filter(|name| name.len() <= LONGEST)
}

fn cut(text: &str) -> String {
    let mut characters = text.chars();
    let mut start: String = characters.by_ref().take(LONGEST).collect();
    if characters.next().is_some() {
        start.push('…');
    }
    start
}
