//! IKE_INTERMEDIATE with an additional key exchange (RFC 9242, RFC 9370 §2.2.2).

use crate::crypto::key_exchange;
use crate::exchange::payloads::Payloads;
use crate::wire::{Header, KeyExchange, Payload};

use super::ike_sa::{IkeSa, State};
use super::{ExchangeContext, RejectReason, ReplyPath, Responder, SaDisposition};

impl Responder {
    /// Responds to the additional key exchange. The response uses the old keys, and all later
    /// messages use the updated keys.
    pub(super) fn handle_intermediate_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        request: &Payloads,
    ) -> SaDisposition {
        let State::KeyExchange(method) = sa.state else {
            return SaDisposition::Keep;
        };
        let peer_ke = request.key_exchange.as_ref().filter(|peer_ke| peer_ke.method == method);
        let result = peer_ke.map(|peer_ke| {
            key_exchange::respond_to_key_exchange(method, &peer_ke.data, cx.entropy)
        });
        let Some(Ok((data, shared))) = result else {
            return self.reject_request(cx, sa, reply_path, header, RejectReason::KeyExchange);
        };
        let payload = Payload::KeyExchange(KeyExchange { method, data });
        let disposition = self.send_response(sa, reply_path, header, &[payload]);
        if sa.schedule.update_keys(&shared).is_err() {
            return SaDisposition::Remove;
        }
        sa.state = State::Authentication;
        disposition
    }
}
