//! INFORMATIONAL exchanges: liveness checks and deletion of the IKE SA by the peer (RFC 7296 §1.4).

use crate::exchange::payloads::Payloads;
use crate::wire::{Delete, Header, NotifyType};

use super::ike_sa::{IkeSa, State};
use super::{ExchangeContext, ReplyPath, Responder, SaDisposition};

impl Responder {
    pub(super) fn handle_informational(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        request: &Payloads,
    ) -> SaDisposition {
        let should_close = request.deletes.contains(&Delete::IkeSa)
            // Also close the SA if the peer rejected this key server's credentials.
            || request.has_notify(NotifyType::AUTHENTICATION_FAILED);
        let disposition = self.send_response(sa, reply_path, header, &[]);
        if should_close {
            self.mark_closed(cx, sa);
        } else if matches!(sa.state, State::Established) {
            sa.deadline = sa.deadline.max(cx.now + self.config.limits.idle_timeout);
        }
        disposition
    }
}
