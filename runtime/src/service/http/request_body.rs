//! A request body wrapper that enforces a deadline and the endpoint's memory limit.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, SizeHint};
use tokio::time::Sleep;

use crate::connection_limiter::{ConnectionLimiter, ConnectionUsage};

/// Maximum time to receive a complete request body.
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from receiving a request body.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError<E> {
    /// The client did not send the body before the deadline.
    #[error("timed out reading the request body")]
    TimedOut,
    /// The server's memory limit for request bodies was exceeded. This request fails because its
    /// client has the most bytes buffered.
    #[error("cannot read the request body: concurrent requests exceed the server's buffer limit")]
    BufferFull,
    #[error(transparent)]
    Connection(E),
}

/// A guard for an in-flight request. Dropping the guard releases the request's reserved buffer
/// space.
pub(super) struct InFlightRequest {
    limiter: Arc<ConnectionLimiter>,
    usage: Arc<ConnectionUsage>,
}

impl InFlightRequest {
    pub(super) fn new(limiter: Arc<ConnectionLimiter>, usage: Arc<ConnectionUsage>) -> Self {
        Self { limiter, usage }
    }

    /// Wraps the request's body, so that received bytes are counted and the deadline is enforced.
    pub(super) fn limit_body<B: Body>(&self, incoming: B) -> LimitedBody<B> {
        if incoming.is_end_stream() {
            self.usage.mark_busy();
        }
        LimitedBody {
            incoming,
            limiter: Arc::clone(&self.limiter),
            usage: Arc::clone(&self.usage),
            deadline: Box::pin(tokio::time::sleep(BODY_READ_TIMEOUT)),
        }
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.limiter.release_bytes(&self.usage);
        self.usage.mark_idle();
    }
}

/// A request body with a deadline, whose bytes count against the endpoint's buffer limit.
pub(super) struct LimitedBody<B> {
    incoming: B,
    limiter: Arc<ConnectionLimiter>,
    usage: Arc<ConnectionUsage>,
    deadline: Pin<Box<Sleep>>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for LimitedBody<B> {
    type Data = Bytes;
    type Error = BodyError<B::Error>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.incoming).poll_frame(context) else {
            ready!(self.deadline.as_mut().poll(context));
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        };
        let bytes = match &frame {
            Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
            Some(Err(_)) | None => 0,
        };
        if bytes > 0 && !self.limiter.reserve_bytes(&self.usage, bytes) {
            return Poll::Ready(Some(Err(BodyError::BufferFull)));
        }
        if frame.is_none() || self.incoming.is_end_stream() {
            self.usage.mark_busy();
        }
        Poll::Ready(frame.map(|frame| frame.map_err(BodyError::Connection)))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::BodyExt as _;

    use super::*;

    /// A body that never yields any data.
    struct StalledBody;

    impl Body for StalledBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Pending
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out() {
        let usage = Arc::<ConnectionUsage>::default();
        let request = InFlightRequest::new(Arc::new(ConnectionLimiter::new(1, 1)), usage);
        let body = request.limit_body(StalledBody);
        let result = body.collect().await.map(drop);
        assert!(matches!(result, Err(BodyError::TimedOut)), "{result:?}");
    }
}
