//! A request body wrapper that enforces a deadline and the endpoint's memory limit.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, SizeHint};
use tokio::time::Sleep;

use crate::connection_limiter::{Places, Visit};

/// Maximum time to receive a complete request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from receiving a request body.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unfinished<E> {
    /// The client did not send the body before the deadline.
    #[error("timed out reading the request body")]
    Late,
    /// The endpoint's buffer limit was reached, and this client is the largest consumer.
    #[error("concurrent request bodies exceed the server's buffer limit")]
    TooMuch,
    #[error(transparent)]
    Connection(E),
}

/// Guard for an in-flight request. Dropping it releases the request's share of the buffer limit.
pub(super) struct Request {
    places: Arc<Places>,
    visit: Arc<Visit>,
}

impl Request {
    pub(super) fn new(places: Arc<Places>, visit: Arc<Visit>) -> Self {
        Self { places, visit }
    }

    /// Wraps the request's body, so that received bytes are counted and the deadline is enforced.
    pub(super) fn body<B: Body>(&self, incoming: B) -> Arriving<B> {
        if incoming.is_end_stream() {
            self.visit.arrived();
        }
        Arriving {
            incoming,
            places: Arc::clone(&self.places),
            visit: Arc::clone(&self.visit),
            deadline: Box::pin(tokio::time::sleep(BODY_TIMEOUT)),
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.places.release(&self.visit);
        self.visit.rests();
    }
}

/// A request body with a deadline, whose bytes count against the endpoint's buffer limit.
pub(super) struct Arriving<B> {
    incoming: B,
    places: Arc<Places>,
    visit: Arc<Visit>,
    deadline: Pin<Box<Sleep>>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for Arriving<B> {
    type Data = Bytes;
    type Error = Unfinished<B::Error>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.incoming).poll_frame(context) else {
            ready!(self.deadline.as_mut().poll(context));
            return Poll::Ready(Some(Err(Unfinished::Late)));
        };
        let octets = match &frame {
            Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
            Some(Err(_)) | None => 0,
        };
        if octets > 0 && !self.places.hold(&self.visit, octets) {
            return Poll::Ready(Some(Err(Unfinished::TooMuch)));
        }
        if frame.is_none() || self.incoming.is_end_stream() {
            self.visit.arrived();
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Unfinished::Connection)))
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
    struct Silent;

    impl Body for Silent {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Pending
        }
    }

    #[tokio::test]
    async fn a_body_that_does_not_come_is_not_waited_for_after_its_deadline() {
        let visit = Arc::<Visit>::default();
        let request = Request::new(Arc::new(Places::new(1, 1)), visit);
        let mut body = request.body(Silent);
        body.deadline = Box::pin(tokio::time::sleep(Duration::ZERO));
        let ended = body.collect().await.map(drop);
        assert!(matches!(ended, Err(Unfinished::Late)), "{ended:?}");
    }
}
