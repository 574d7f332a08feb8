//! A tower layer that times out requests to an unresponsive Kubernetes API server.
//!
//! A connection can fail without a TCP reset. This happens if the server loses power or a load
//! balancer drops the connection's state. Without a timeout, the request would hang until TCP gives
//! up after about 15 minutes.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::{Request, Response, Uri};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tower::{BoxError, Layer, Service};

/// A tower layer with a timeout for the response headers and for each body frame. For watches,
/// followed logs and exec sessions, only the headers have a timeout.
#[derive(Clone, Copy, Debug)]
pub struct TimeoutLayer(pub Duration);

impl Default for TimeoutLayer {
    fn default() -> Self {
        Self(Duration::from_secs(30))
    }
}

/// The error returned when the API server does not respond within the timeout.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the API server did not respond within {0:?}")]
struct ResponseTimeoutError(Duration);

impl<S> Layer<S> for TimeoutLayer {
    type Service = TimeoutService<S>;

    fn layer(&self, inner: S) -> TimeoutService<S> {
        TimeoutService { inner, limit: self.0 }
    }
}

/// An HTTP client service with the timeouts of a `TimeoutLayer`.
#[derive(Clone, Debug)]
pub struct TimeoutService<S> {
    inner: S,
    limit: Duration,
}

impl<S, Q, A> Service<Request<Q>> for TimeoutService<S>
where
    S: Service<Request<Q>, Response = Response<A>, Error = BoxError>,
    S::Future: Send + 'static,
    A: Body<Data = Bytes> + Send + 'static,
    A::Error: Into<BoxError>,
{
    type Response = Response<UnsyncBoxBody<Bytes, BoxError>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        let limit = self.limit;
        let streaming = is_streaming_request(request.uri());
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = timeout(limit, response).await;
            let response = response.map_err(|_| ResponseTimeoutError(limit))??;
            Ok(response.map(|body| {
                if streaming {
                    body.map_err(Into::into).boxed_unsync()
                } else {
                    TimeoutBody::new(body, limit).boxed_unsync()
                }
            }))
        })
    }
}

/// Returns whether the request has an open-ended response: a watch or a followed log.
fn is_streaming_request(uri: &Uri) -> bool {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    parameters.any(|parameter| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        matches!(name, "watch" | "follow") && !matches!(value, "false" | "0")
    })
}

/// A response body that fails if the gap between two frames exceeds the limit.
struct TimeoutBody<B> {
    body: Pin<Box<B>>,
    limit: Duration,
    deadline: Pin<Box<Sleep>>,
}

impl<B> TimeoutBody<B> {
    fn new(body: B, limit: Duration) -> Self {
        Self { body: Box::pin(body), limit, deadline: Box::pin(sleep(limit)) }
    }
}

impl<B> Body for TimeoutBody<B>
where
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = self.body.as_mut().poll_frame(context) {
            let deadline = Instant::now() + self.limit;
            self.deadline.as_mut().reset(deadline);
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let error = ResponseTimeoutError(self.limit);
        let deadline = self.deadline.as_mut().poll(context);
        deadline.map(|()| Some(Err(error.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_watch_and_follow_requests_are_streaming() {
        let streaming = |uri: &str| is_streaming_request(&uri.parse().expect("a URI"));
        assert!(streaming("/api/v1/pods?&watch=true&timeoutSeconds=290"));
        assert!(streaming("/api/v1/namespaces/a/pods/b/log?follow=true"));
        assert!(!streaming("/api/v1/pods"));
        assert!(!streaming("/api/v1/pods?limit=500&watch=false"));
        assert!(!streaming("/api/v1/pods?labelSelector=watch%3Dtrue"));
    }
}
