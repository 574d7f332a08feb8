//! The streams of the feed. One that is cut delivers everything later, as TCP does.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use crds::feed::{EncodedMessage, IDLE_TIMEOUT, Request, Response};

/// The time until which a network path is down.
pub(crate) type Link = Rc<Cell<Instant>>;

pub(crate) type Subscription = End<EncodedMessage, Request>;
pub(crate) type Publication = End<Request, EncodedMessage>;

/// `None` closes the stream.
type Queue<T> = Rc<RefCell<VecDeque<Option<T>>>>;

pub(crate) struct End<In, Out> {
    incoming: Queue<In>,
    outgoing: Queue<Out>,
    link: Option<Link>,
    last_received: Instant,
}

pub(crate) fn open(link: Option<&Link>, now: Instant) -> (Subscription, Publication) {
    let responses = Queue::default();
    let requests = Queue::default();
    let subscription = End {
        incoming: Rc::clone(&responses),
        outgoing: Rc::clone(&requests),
        link: link.cloned(),
        last_received: now,
    };
    (
        subscription,
        End { incoming: requests, outgoing: responses, link: link.cloned(), last_received: now },
    )
}

/// Returns `None` for a fast heartbeat.
pub(crate) fn decode(line: &EncodedMessage) -> Option<Response> {
    serde_json::from_slice(line).expect("a line of the feed")
}

impl<In, Out> End<In, Out> {
    pub(crate) fn send(&self, message: Out) {
        self.outgoing.borrow_mut().push_back(Some(message));
    }

    /// Returns `None` if the stream is closed or has timed out.
    pub(crate) fn receive(&mut self, now: Instant) -> Option<Vec<In>> {
        let mut incoming = self.incoming.borrow_mut();
        if incoming.is_empty() || self.link.as_ref().is_some_and(|link| now < link.get()) {
            return (now < self.last_received + IDLE_TIMEOUT).then(Vec::new);
        }
        self.last_received = now;
        // What was sent before the stream was closed still arrives.
        let open = incoming.iter().take_while(|message| message.is_some());
        let count = open.count().max(1);
        incoming.drain(..count).collect()
    }
}

impl<In, Out> Drop for End<In, Out> {
    fn drop(&mut self) {
        self.outgoing.borrow_mut().push_back(None);
    }
}
