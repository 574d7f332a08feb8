//! Authenticates subscribers, and connects their streams to the feed.

use axum::extract::{Request as HttpRequest, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use crds::feed::{self, IDLE_TIMEOUT, MAX_REQUEST_BYTES, Request};
use hyper_util::rt::TokioIo;
use operator_core::feed::Subscriber;
use operator_core::resources::group_sharing::GroupKey;
use runtime::json_lines;

use super::caller::{self, AuthenticatedSubscriber, StreamOwner};
use super::configuration_watches::ConfigurationWatches;
use super::{EnrolmentError, EnrolmentState, log_and_count_request, member_config};
use crate::feed::StreamEvent;

/// Handles `POST /v1/feed`. Upgrades the connection to a stream of pod and Service updates.
pub(super) async fn subscribe(
    State(enrolment): State<EnrolmentState>,
    request: HttpRequest,
) -> Result<Response, EnrolmentError> {
    serve_stream(enrolment.clone(), request, |headers, group| async move {
        let peer = caller::authenticate_subscriber(&enrolment, &headers).await?;
        Ok((StreamOwner::from(&peer), authorize_subscription(&enrolment, peer, &group)?))
    })
    .await
}

/// Upgrades the connection if `authorize` accepts its headers for the requested group.
pub(super) async fn serve_stream<
    F: Future<Output = Result<(StreamOwner, Subscriber), EnrolmentError>>,
>(
    enrolment: EnrolmentState,
    mut request: HttpRequest,
    authorize: impl FnOnce(HeaderMap, String) -> F,
) -> Result<Response, EnrolmentError> {
    // Check leadership before authenticating, so that requests that reach a follower cost no
    // TokenReview.
    let (id, events) = enrolment.feeds.open_stream().ok_or_else(|| {
        let message = "only the leader serves the feed; reconnect";
        EnrolmentError::new(StatusCode::SERVICE_UNAVAILABLE, feed::NOT_LEADER_REASON, message)
    })?;
    let upgrade = hyper::upgrade::on(&mut request);
    let headers = request.into_parts().0.headers;
    let group = headers.get(feed::GROUP_HEADER).and_then(|it| it.to_str().ok());
    let group = group.unwrap_or_default().to_owned();
    let has_fast_heartbeats = headers.contains_key(feed::FAST_HEARTBEATS_HEADER);
    let subscriber = authorize(headers, group.clone()).await;
    let (owner, subscriber) = subscriber.inspect_err(|rejection| {
        log_and_count_request(&enrolment, "watch", None, Some(rejection))
    })?;
    tokio::spawn(async move {
        let Ok(stream) = upgrade.await else { return };
        let (sender, outgoing) = json_lines::channel();
        let context = enrolment.context.clone();
        let mut watches = ConfigurationWatches::new(enrolment, owner.clone(), &sender);
        let subscribe = StreamEvent::Subscribe { group, subscriber, has_fast_heartbeats, sender };
        // Ignore a send error, which occurs after this replica loses leadership. Dropping the
        // unsent event closes the subscriber's stream.
        let _ = events.send((id, subscribe)).await;
        let exchange = json_lines::run_stream(
            TokioIo::new(stream),
            outgoing,
            MAX_REQUEST_BYTES,
            IDLE_TIMEOUT,
            |request| {
                match request {
                    _ if owner.is_retired(&context) => {
                        return Err(std::io::ErrorKind::PermissionDenied.into());
                    }
                    Request::Watch(watch) => {
                        watches.start(watch);
                        return Ok(());
                    }
                    Request::Leave(ref uid) => watches.handle_leave(uid),
                    _ => {}
                }
                let queued = events.try_send((id, StreamEvent::Request(request)));
                queued.map_err(|_| std::io::Error::other("cannot queue a subscriber's request: the operator's leader replica is overloaded or has stopped"))
            },
        );
        let result = tokio::select! {
            result = exchange => result,
            () = owner.wait_until_token_is_replaced(&context) => Ok(()),
        };
        tracing::debug!(id, ?result, "feed stream closed");
        let _ = events.send((id, StreamEvent::Closed)).await;
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, feed::UPGRADE_PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Checks that the client may subscribe to a group's updates. A sidecar is limited to its own
/// groups. A node agent may subscribe to any group.
fn authorize_subscription(
    enrolment: &EnrolmentState,
    peer: AuthenticatedSubscriber,
    group: &str,
) -> Result<Subscriber, EnrolmentError> {
    let (is_allowed, subscriber) = match peer {
        AuthenticatedSubscriber::Agent(node) => (
            enrolment
                .context
                .cache
                .index
                .read(|view| GroupKey::parse(group).and_then(|key| view.group(key)).is_some()),
            Subscriber::Agent { node },
        ),
        AuthenticatedSubscriber::Sidecar(caller) => {
            let groups = member_config::build_for_pod(enrolment, &caller, &[])?.groups;
            let uid = caller.key.uid;
            let namespace = caller.key.namespace;
            (groups.iter().any(|it| it.name == group), Subscriber::Sidecar { uid, namespace })
        }
    };
    let rejection =
        || EnrolmentError::forbidden("NotSelected", "the caller is not a member of this group");
    is_allowed.then_some(subscriber).ok_or_else(rejection)
}
