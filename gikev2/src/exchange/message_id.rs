//! IKE Message ID tracking with a window size of one (RFC 7296 §2.1–§2.3).
//!
//! Each request is classified as new, retransmitted or out of window. The caller decides how to
//! respond. GSA_REKEY Message IDs are checked separately in [`crate::rekey::receiver`]
//! (RFC 9838 §2.4.1).

/// The position of a request's Message ID relative to the receive window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageIdStatus {
    /// A new request with the expected Message ID.
    Next,
    /// A retransmission of the previous request. The response may still be pending.
    Retransmitted,
    /// A request whose Message ID is below or above the receive window.
    Outside,
}

/// The Message ID window for requests from the peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReceiveWindow {
    next: u32,
}

impl ReceiveWindow {
    /// Creates a window that expects the Message ID `next`.
    pub(crate) fn starting_at(next: u32) -> Self {
        Self { next }
    }

    /// Returns the position of `message_id` relative to the window.
    pub(crate) fn classify_message_id(&self, message_id: u32) -> MessageIdStatus {
        if message_id == self.next {
            MessageIdStatus::Next
        } else if self.next.checked_sub(1) == Some(message_id) {
            MessageIdStatus::Retransmitted
        } else {
            MessageIdStatus::Outside
        }
    }

    /// Advances the window to the next Message ID. Saturates at `u32::MAX`, because Message IDs
    /// never wrap.
    pub(crate) fn advance(&mut self) {
        self.next = self.next.saturating_add(1);
    }
}

/// The Message ID counter for outgoing requests.
#[derive(Debug, Clone, Default)]
pub(crate) struct MessageIdCounter {
    next: u32,
}

impl MessageIdCounter {
    /// Returns the next Message ID without allocating it.
    pub(crate) fn peek_next_id(&self) -> u32 {
        self.next
    }

    /// Allocates the next Message ID, or returns `None` if the IDs are exhausted.
    pub(crate) fn allocate(&mut self) -> Option<u32> {
        let message_id = self.next;
        self.next = self.next.checked_add(1)?;
        Some(message_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_next_and_the_last_request_are_inside_the_window() {
        let mut window = ReceiveWindow::starting_at(1);
        assert_eq!(window.classify_message_id(1), MessageIdStatus::Next);
        assert_eq!(window.classify_message_id(0), MessageIdStatus::Retransmitted);
        window.advance();
        assert_eq!(window.classify_message_id(0), MessageIdStatus::Outside);
        assert_eq!(window.classify_message_id(1), MessageIdStatus::Retransmitted);
        assert_eq!(window.classify_message_id(2), MessageIdStatus::Next);
        assert_eq!(window.classify_message_id(3), MessageIdStatus::Outside);
    }

    #[test]
    fn message_ids_do_not_wrap() {
        let mut counter = MessageIdCounter { next: u32::MAX - 1 };
        assert_eq!(counter.allocate(), Some(u32::MAX - 1));
        assert_eq!(counter.allocate(), None);
        let mut window = ReceiveWindow::starting_at(u32::MAX);
        window.advance();
        assert_eq!(window.classify_message_id(0), MessageIdStatus::Outside);
    }
}
