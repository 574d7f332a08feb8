//! Pseudotime queries and registration checks (private exchange 241).
//!
//! A GSA_REKEY carries the pseudotime of its creation, and so do its retransmissions. A member with
//! a later pseudotime cannot distinguish a delayed rekey from a fast local clock. It therefore
//! queries the key server and measures the round-trip time, which bounds the error that an attacker
//! can cause by delaying datagrams.
//!
//! Queries and responses have the same format and length: an IKE header with the Rekey SA's SPI,
//! and one notification. The notification holds the registration ID, a nonce that the response
//! echoes, the pseudotime in milliseconds, and a MAC under the registration's acknowledgement key.
//! A query carries the member's estimate, or zero for none. Estimates that are ahead let a key
//! server detect that its host was suspended.
//!
//! A registration check uses the same exchange. Its header carries the member's next expected
//! Message ID plus one, whereas a pseudotime query carries zero. If the registration is unknown or
//! the member missed a rekey, the key server responds with [`TimeQuery::build_register_again`].
//! That response is unauthenticated, because the key server may have no key for the member. Only a
//! host that saw the nonce can forge it, and a forgery only causes a new registration.

use crate::Secret;
use crate::wire::{ExchangeType, Flags, NotifyType, RekeySpi, WriteError};

use super::mac_message::{self, Kind, Proven, ProvenError};

/// Combined length in bytes of the registration ID, nonce and pseudotime.
const CONTENT_LENGTH: usize = 24;

const QUESTION: Kind = Kind {
    exchange: ExchangeType::GETVPN_PSEUDOTIME,
    flags: Flags::INITIATOR,
    notify: NotifyType::GETVPN_PSEUDOTIME,
};

const ANSWER: Kind = Kind {
    flags: Flags::RESPONSE,
    ..QUESTION
};

/// Returns the all-zero MAC key used for the unauthenticated "register again" response.
fn public_key() -> Secret {
    Secret::new(vec![0; 32])
}

/// A key server's response to a registration check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckResponse {
    /// The key server knows the registration, and the member has every rekey.
    Registered,
    /// The member should register again. This response is not authenticated.
    RegisterAgain,
}

/// A parsed pseudotime query or registration check. Unauthenticated until [`TimeQuery::verify`]
/// succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// The registration ID of the querying member.
    pub registration_id: u64,
    /// The member's pseudotime estimate in milliseconds, or zero if not provided.
    pub estimate_ms: u64,
    nonce: u64,
    message: Proven<CONTENT_LENGTH>,
}

/// Builds a pseudotime query, without the non-ESP marker. `nonce` must be random, `estimate_ms` is
/// the member's pseudotime estimate, and `key` is the registration's acknowledgement key.
pub(super) fn ask(
    spi: RekeySpi,
    registration_id: u64,
    nonce: u64,
    estimate_ms: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let content = content(registration_id, nonce, estimate_ms);
    mac_message::build(QUESTION, spi, 0, &content, key)
}

/// Builds a registration check, without non-ESP marker, for a member that expects `next_message_id`
/// on the Rekey SA `spi`.
pub(super) fn check(
    spi: RekeySpi,
    next_message_id: u32,
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let content = content(registration_id, nonce, 0);
    let marked = next_message_id.saturating_add(1);
    mac_message::build(QUESTION, spi, marked, &content, key)
}

/// Parses the response to the registration check with `nonce`. Returns `None` for any other
/// message.
pub(super) fn read_check_response(
    message: &[u8],
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Option<CheckResponse> {
    match read_answer(message, registration_id, nonce, key) {
        Some(_) => Some(CheckResponse::Registered),
        None => read_answer(message, registration_id, nonce, &public_key())
            .map(|_| CheckResponse::RegisterAgain),
    }
}

/// Parses a pseudotime query or registration check, without the non-ESP marker.
///
/// # Errors
///
/// [`MacMessageError`].
pub fn parse(message: &[u8]) -> Result<Question, ProvenError> {
    let message = Proven::parse(QUESTION, message)?;
    let [registration_id, nonce, estimate_ms] = numbers(&message.content);
    Ok(Question {
        registration_id,
        estimate_ms,
        nonce,
        message,
    })
}

impl Question {
    /// Returns whether the MAC is valid under `key`, the registration's acknowledgement key.
    #[must_use]
    pub fn verify(&self, key: &Secret) -> bool {
        self.message.verify(key)
    }

    /// Returns the member's Rekey SA and the next Message ID that it expects, if this is a
    /// registration check.
    #[must_use]
    pub fn rekey_position(&self) -> Option<(RekeySpi, u32)> {
        Some((self.message.spi, self.message.message_id.checked_sub(1)?))
    }

    /// Builds [`CheckResponse::RegisterAgain`], without the non-ESP marker.
    ///
    /// # Errors
    ///
    /// See [`Self::build_response`].
    pub fn register_again(&self) -> Result<Vec<u8>, WriteError> {
        self.answer(0, &public_key())
    }

    /// Builds a response that reports `pseudotime_ms`, without the non-ESP marker.
    ///
    /// # Errors
    ///
    /// Never fails in practice. The `Result` comes from the encoder.
    pub fn answer(&self, pseudotime_ms: u64, key: &Secret) -> Result<Vec<u8>, WriteError> {
        let content = content(self.registration_id, self.nonce, pseudotime_ms);
        mac_message::build(ANSWER, self.message.spi, 0, &content, key)
    }
}

/// Returns the pseudotime if `message` is an authentic response to the query with `nonce`.
pub(super) fn read_answer(
    message: &[u8],
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Option<u64> {
    let answer = Proven::parse(ANSWER, message).ok()?;
    let [registration, repeated, pseudotime_ms] = numbers(&answer.content);
    let ours = registration == registration_id && repeated == nonce;
    (ours && answer.verify(key)).then_some(pseudotime_ms)
}

fn content(registration_id: u64, nonce: u64, pseudotime_ms: u64) -> Vec<u8> {
    let numbers = [registration_id, nonce, pseudotime_ms];
    numbers.map(u64::to_be_bytes).concat()
}

fn numbers(content: &[u8; CONTENT_LENGTH]) -> [u64; 3] {
    let mut numbers = [0; 3];
    for (number, octets) in numbers.iter_mut().zip(content.as_chunks::<8>().0) {
        *number = u64::from_be_bytes(*octets);
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPI: RekeySpi = RekeySpi([7; 16]);

    #[test]
    fn an_answer_belongs_to_one_question_of_one_member() {
        let (key, other) = (Secret::new(vec![1; 32]), Secret::new(vec![2; 32]));
        let asked = ask(SPI, 77, 5, 12_000, &key).expect("a message");
        let question = parse(&asked).expect("a valid query");
        assert_eq!(
            (question.registration_id, question.estimate_ms),
            (77, 12_000)
        );
        assert!(question.verify(&key) && !question.verify(&other));
        let answer = question.answer(12_345, &key).expect("a message");
        assert_eq!(answer.len(), asked.len(), "no amplification");
        assert_eq!(read_answer(&answer, 77, 5, &key), Some(12_345));
        assert_eq!(
            read_answer(&answer, 77, 6, &key),
            None,
            "response to an earlier query"
        );
        assert_eq!(read_answer(&answer, 78, 5, &key), None);
        assert_eq!(read_answer(&answer, 77, 5, &other), None);
        assert_eq!(
            read_answer(&asked, 77, 5, &key),
            None,
            "a query is not a response"
        );
        assert!(parse(&answer).is_err());
    }

    #[test]
    fn an_unauthenticated_response_can_only_request_a_registration() {
        let key = Secret::new(vec![1; 32]);
        let request = check(SPI, 0, 77, 5, &key).expect("a message");
        let question = parse(&request).expect("a valid query");
        assert_eq!(question.rekey_position(), Some((SPI, 0)));
        let known = question.answer(9, &key).expect("a message");
        let unknown = question.register_again().expect("a message");
        assert_eq!(unknown.len(), request.len(), "no amplification");
        let read = |message: &[u8], nonce| read_check_response(message, 77, nonce, &key);
        assert_eq!(read(&known, 5), Some(CheckResponse::Registered));
        assert_eq!(read(&unknown, 5), Some(CheckResponse::RegisterAgain));
        assert_eq!(read(&unknown, 6), None, "the response must echo the nonce");
        assert_eq!(
            read_answer(&unknown, 77, 5, &key),
            None,
            "an unauthenticated response must not set the pseudotime"
        );
        let time = ask(SPI, 77, 5, 0, &key).expect("a message");
        assert_eq!(parse(&time).expect("a valid query").rekey_position(), None);
    }

    #[test]
    fn no_flipped_bit_of_question_or_answer_is_believed() {
        let key = Secret::new(vec![1; 32]);
        let asked = ask(SPI, 77, 5, 0, &key).expect("a message");
        let question = parse(&asked).expect("a valid query");
        let answer = question.answer(9, &key).expect("a message");
        // Skip byte 29, the payload header's reserved bits, which is the only byte that is not
        // checked.
        for octet in (0..asked.len()).filter(|octet| *octet != 29) {
            for bit in 0..8 {
                let mut forged = (asked.clone(), answer.clone());
                forged.0[octet] ^= 1 << bit;
                forged.1[octet] ^= 1 << bit;
                let believed = parse(&forged.0).is_ok_and(|question| question.verify(&key));
                assert!(!believed, "bit {bit} of byte {octet} of the query");
                assert_eq!(read_answer(&forged.1, 77, 5, &key), None);
            }
        }
    }
}
