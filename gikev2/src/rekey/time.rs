//! What the group's pseudotime is: a member's question and the key server's answer, our private exchange 241.
//!
//! A GSA_REKEY says what the pseudotime was when it was made, and every copy of it says the same. A member that has a later
//! time cannot tell a late copy from a clock of its own that is fast. So it asks, and measures how long the answer took:
//! whoever holds datagrams back can make it wrong by no more than that.
//!
//! Question and answer have one form and one length: an IKE header with the Rekey SA's SPI, and one notification with the
//! registration's identifier, a random number that the answer repeats, the pseudotime in milliseconds, and a MAC with the
//! acknowledgement key of the registration. A question says what the member takes the pseudotime for, zero when it does not
//! say: a key server whose machine stood still learns of that by members that are ahead.
//!
//! The same exchange is the registration check. Its header carries the member's next expected Message ID plus one, where a
//! request for the time carries zero. A key server that does not know the registration, or knows that the member missed a
//! rekey, responds with [`Question::register_again`]. It may have no key for the member, so that response is not
//! authenticated. Only a host that saw the random number can forge it, and all it causes is a registration.

use crate::Secret;
use crate::wire::{ExchangeType, Flags, NotifyType, RekeySpi, WriteError};

use super::proven::{self, Kind, Proven, ProvenError};

/// Octets of registration identifier, random number and pseudotime.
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

/// The key of the response that is not authenticated.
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

/// A question as received. It proves nothing before [`Question::verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// The registration that asks.
    pub registration_id: u64,
    /// What the member takes the pseudotime for, in milliseconds; zero when it does not say.
    pub estimate_ms: u64,
    nonce: u64,
    message: Proven<CONTENT_LENGTH>,
}

/// The question of a member, without non-ESP marker. `nonce` is random, `estimate_ms` what the member takes the pseudotime
/// for, and `key` the acknowledgement key of the registration.
pub(super) fn ask(
    spi: RekeySpi,
    registration_id: u64,
    nonce: u64,
    estimate_ms: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let content = content(registration_id, nonce, estimate_ms);
    proven::build(QUESTION, spi, 0, &content, key)
}

/// Builds a registration check, without non-ESP marker, for a member that expects `next_message_id` on the Rekey SA `spi`.
pub(super) fn check(
    spi: RekeySpi,
    next_message_id: u32,
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let content = content(registration_id, nonce, 0);
    let marked = next_message_id.saturating_add(1);
    proven::build(QUESTION, spi, marked, &content, key)
}

/// Parses the response to the registration check with `nonce`. Returns `None` for any other message.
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

/// Reads a question (without non-ESP marker).
///
/// # Errors
///
/// [`ProvenError`].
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
    /// Whether it was made with the acknowledgement key of its registration.
    #[must_use]
    pub fn verify(&self, key: &Secret) -> bool {
        self.message.verify(key)
    }

    /// Returns the member's Rekey SA and the next Message ID that it expects, if this is a registration check.
    #[must_use]
    pub fn rekey_position(&self) -> Option<(RekeySpi, u32)> {
        Some((self.message.spi, self.message.message_id.checked_sub(1)?))
    }

    /// Builds [`CheckResponse::RegisterAgain`], without non-ESP marker.
    ///
    /// # Errors
    ///
    /// As [`Self::answer`].
    pub fn register_again(&self) -> Result<Vec<u8>, WriteError> {
        self.answer(0, &public_key())
    }

    /// The answer, without non-ESP marker: it is `pseudotime_ms` now.
    ///
    /// # Errors
    ///
    /// None that can happen; the writer's type says otherwise.
    pub fn answer(&self, pseudotime_ms: u64, key: &Secret) -> Result<Vec<u8>, WriteError> {
        let content = content(self.registration_id, self.nonce, pseudotime_ms);
        proven::build(ANSWER, self.message.spi, 0, &content, key)
    }
}

/// The pseudotime in an answer to the question with `nonce`; `None` for anything else.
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
        let question = parse(&asked).expect("a question");
        assert_eq!(
            (question.registration_id, question.estimate_ms),
            (77, 12_000)
        );
        assert!(question.verify(&key) && !question.verify(&other));
        let answer = question.answer(12_345, &key).expect("a message");
        assert_eq!(answer.len(), asked.len(), "nobody is flooded with answers");
        assert_eq!(read_answer(&answer, 77, 5, &key), Some(12_345));
        assert_eq!(read_answer(&answer, 77, 6, &key), None, "an earlier answer");
        assert_eq!(read_answer(&answer, 78, 5, &key), None);
        assert_eq!(read_answer(&answer, 77, 5, &other), None);
        assert_eq!(read_answer(&asked, 77, 5, &key), None, "a question is none");
        assert!(parse(&answer).is_err());
    }

    #[test]
    fn an_unauthenticated_response_can_only_request_a_registration() {
        let key = Secret::new(vec![1; 32]);
        let request = check(SPI, 0, 77, 5, &key).expect("a message");
        let question = parse(&request).expect("a question");
        assert_eq!(question.rekey_position(), Some((SPI, 0)));
        let known = question.answer(9, &key).expect("a message");
        let unknown = question.register_again().expect("a message");
        assert_eq!(unknown.len(), request.len(), "no amplification");
        let read = |message: &[u8], nonce| read_check_response(message, 77, nonce, &key);
        assert_eq!(read(&known, 5), Some(CheckResponse::Registered));
        assert_eq!(read(&unknown, 5), Some(CheckResponse::RegisterAgain));
        assert_eq!(read(&unknown, 6), None, "it must repeat the random number");
        assert_eq!(read_answer(&unknown, 77, 5, &key), None, "it sets no time");
        let time = ask(SPI, 77, 5, 0, &key).expect("a message");
        assert_eq!(parse(&time).expect("a question").rekey_position(), None);
    }

    #[test]
    fn no_flipped_bit_of_question_or_answer_is_believed() {
        let key = Secret::new(vec![1; 32]);
        let asked = ask(SPI, 77, 5, 0, &key).expect("a message");
        let question = parse(&asked).expect("a question");
        let answer = question.answer(9, &key).expect("a message");
        // Reserved bits of the payload header are the only octets nobody looks at.
        for octet in (0..asked.len()).filter(|octet| *octet != 29) {
            for bit in 0..8 {
                let mut forged = (asked.clone(), answer.clone());
                forged.0[octet] ^= 1 << bit;
                forged.1[octet] ^= 1 << bit;
                let believed = parse(&forged.0).is_ok_and(|question| question.verify(&key));
                assert!(!believed, "bit {bit} of octet {octet} of the question");
                assert_eq!(read_answer(&forged.1, 77, 5, &key), None);
            }
        }
    }
}
