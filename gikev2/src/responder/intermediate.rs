//! IKE_INTERMEDIATE with an additional key exchange (RFC 9242, RFC 9370 §2.2.2).

use crate::crypto::key_exchange;
use crate::exchange::payloads::Payloads;
use crate::wire::{Header, KeyExchange, Payload};

use super::ike_sa::{IkeSa, State};
use super::{Arrival, Fate, RejectReason, Responder, Turn};

impl Responder {
    /// Responds to the additional key exchange. The response uses the old keys, and all later
    /// messages use the updated keys.
    pub(super) fn handle_intermediate(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        header: &Header,
        request: &Payloads,
    ) -> Fate {
        let State::KeyExchange(method) = sa.state else {
            return Fate::Keep;
        };
        let theirs = request
            .key_exchange
            .as_ref()
            .filter(|theirs| theirs.method == method);
        let responded =
            theirs.map(|theirs| key_exchange::respond(method, &theirs.data, turn.entropy));
        let Some(Ok((data, shared))) = responded else {
            return self.refuse_request(turn, sa, arrival, header, RejectReason::KeyExchange);
        };
        let payload = Payload::KeyExchange(KeyExchange { method, data });
        let fate = self.answer(sa, arrival, header, &[payload]);
        if sa.schedule.mix(&shared).is_err() {
            return Fate::Remove;
        }
        sa.state = State::Authentication;
        fate
    }
}
