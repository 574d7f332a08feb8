//! Time queries and registration checks, which a member sends to a key server (private exchange
//! type 241).
//!
//! # Time queries
//!
//! Pseudotime is the group's shared clock. A GSA_REKEY carries its creation time, even when
//! retransmitted. A rekey can look old because it was delayed or because the member's clock is
//! fast. The member queries the key server's clock to tell these cases apart. An attacker who
//! delays datagrams can skew the result by at most the round-trip time.
//!
//! A query carries the member's pseudotime estimate, or zero if unknown. A key server compares
//! these estimates with its own clock to detect that its host was suspended.
//!
//! # Registration checks
//!
//! A registration check asks whether the member is still registered and has received every rekey.
//! If not, the key server responds with [`TimeQuery::build_reregister_response`]. That response is
//! unauthenticated, because the key server may no longer have the member's MAC key. An attacker
//! needs the query's nonce to forge the response. A forgery only makes the member register again.
//!
//! # Format
//!
//! Queries and responses have the same format and length. The IKE header holds the Rekey SA's SPI.
//! A time query has Message ID zero. A registration check has Message ID `n + 1`, where `n`
//! identifies the next expected rekey.
//!
//! One Notify payload holds the registration ID, a nonce, the pseudotime in milliseconds and a MAC.
//! The response echoes the nonce. The MAC uses the same key as the member's rekey acknowledgements.

use crate::Secret;
use crate::wire::{ExchangeType, Flags, NotifyType, RekeySpi, WriteError};

use super::mac_message::{self, MacMessage, MacMessageError, MessageKind};

/// Combined length in bytes of the registration ID, nonce and pseudotime.
const NOTIFY_CONTENT_LENGTH: usize = 24;

const QUERY_MESSAGE_KIND: MessageKind = MessageKind {
    exchange: ExchangeType::GETVPN_PSEUDOTIME,
    flags: Flags::INITIATOR,
    notify: NotifyType::GETVPN_PSEUDOTIME,
};

const RESPONSE_MESSAGE_KIND: MessageKind =
    MessageKind { flags: Flags::RESPONSE, ..QUERY_MESSAGE_KIND };

/// Returns an all-zero MAC key. The key server uses it when asking a member to register again,
/// because it may no longer have that member's key. Such a response is unauthenticated.
fn all_zero_mac_key() -> Secret {
    Secret::new(vec![0; 32])
}

/// The key server's answer when a member asks whether it is still registered and up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistrationCheckResponse {
    /// The member is still registered and has not missed any rekey.
    Registered {
        /// The key server's reading of the group's shared clock (pseudotime), in milliseconds.
        pseudotime_ms: u64,
    },
    /// The member should register again. This response is not authenticated.
    RegisterAgain,
}

/// A member's query for the group clock or for its registration status. The query is not
/// authenticated until [`TimeQuery::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeQuery {
    /// The registration ID of the querying member.
    pub registration_id: u64,
    /// The member's estimate of the group clock (pseudotime) in milliseconds, or zero if not
    /// provided.
    pub estimate_ms: u64,
    nonce: u64,
    message: MacMessage<NOTIFY_CONTENT_LENGTH>,
}

/// Builds a query for the group clock (pseudotime). The result excludes the non-ESP marker.
///
/// `nonce` must be random. `estimate_ms` is the member's own estimate of the clock. `key` is the
/// member's acknowledgement key.
pub(super) fn build_time_query(
    spi: RekeySpi,
    registration_id: u64,
    nonce: u64,
    estimate_ms: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let content = encode_notify_content(registration_id, nonce, estimate_ms);
    mac_message::build(QUERY_MESSAGE_KIND, spi, 0, &content, key)
}

/// Builds a query that asks whether the member is still registered and has received every rekey.
/// `spi` and `next_message_id` identify the next expected rekey. The result excludes the non-ESP
/// marker.
pub(super) fn build_registration_check(
    spi: RekeySpi,
    next_message_id: u32,
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Result<Vec<u8>, WriteError> {
    let content = encode_notify_content(registration_id, nonce, 0);
    let header_message_id = next_message_id.saturating_add(1);
    mac_message::build(QUERY_MESSAGE_KIND, spi, header_message_id, &content, key)
}

/// Parses the response to a registration status query. The response must echo `nonce`. Returns
/// `None` for any other message.
pub(super) fn parse_registration_check_response(
    message: &[u8],
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Option<RegistrationCheckResponse> {
    match parse_time_response(message, registration_id, nonce, key) {
        Some(pseudotime_ms) => Some(RegistrationCheckResponse::Registered { pseudotime_ms }),
        None => parse_time_response(message, registration_id, nonce, &all_zero_mac_key())
            .map(|_| RegistrationCheckResponse::RegisterAgain),
    }
}

/// Parses a time query or a registration status query. `message` excludes the non-ESP marker.
///
/// # Errors
///
/// [`MacMessageError`].
pub fn parse(message: &[u8]) -> Result<TimeQuery, MacMessageError> {
    let message = MacMessage::parse(QUERY_MESSAGE_KIND, message)?;
    let [registration_id, nonce, estimate_ms] = decode_notify_content(&message.content);
    Ok(TimeQuery { registration_id, estimate_ms, nonce, message })
}

impl TimeQuery {
    /// Returns whether the query's MAC is valid. `key` is the MAC key that the member also uses for
    /// rekey acknowledgements.
    #[must_use]
    pub fn verify(&self, key: &Secret) -> bool {
        self.message.verify(key)
    }

    /// Returns the SPI and Message ID of the next rekey that the member expects. Returns `None` if
    /// this query asks only for the time.
    #[must_use]
    pub fn rekey_position(&self) -> Option<(RekeySpi, u32)> {
        Some((self.message.spi, self.message.message_id.checked_sub(1)?))
    }

    /// Builds a [`RegistrationCheckResponse::RegisterAgain`] response, without the non-ESP marker.
    ///
    /// # Errors
    ///
    /// See [`Self::build_response`].
    pub fn build_reregister_response(&self) -> Result<Vec<u8>, WriteError> {
        self.build_response(0, &all_zero_mac_key())
    }

    /// Builds a response that carries the group clock (pseudotime). The result excludes the non-ESP
    /// marker.
    ///
    /// # Errors
    ///
    /// Never fails in practice. The `Result` comes from the encoder.
    pub fn build_response(&self, pseudotime_ms: u64, key: &Secret) -> Result<Vec<u8>, WriteError> {
        let content = encode_notify_content(self.registration_id, self.nonce, pseudotime_ms);
        mac_message::build(RESPONSE_MESSAGE_KIND, self.message.spi, 0, &content, key)
    }
}

/// Parses a time response and returns the group clock (pseudotime). Returns `None` unless the
/// response is authentic and echoes `nonce`.
pub(super) fn parse_time_response(
    message: &[u8],
    registration_id: u64,
    nonce: u64,
    key: &Secret,
) -> Option<u64> {
    let response = MacMessage::parse(RESPONSE_MESSAGE_KIND, message).ok()?;
    let [registration, echoed_nonce, pseudotime_ms] = decode_notify_content(&response.content);
    let matches_query = registration == registration_id && echoed_nonce == nonce;
    (matches_query && response.verify(key)).then_some(pseudotime_ms)
}

fn encode_notify_content(registration_id: u64, nonce: u64, pseudotime_ms: u64) -> Vec<u8> {
    let numbers = [registration_id, nonce, pseudotime_ms];
    numbers.map(u64::to_be_bytes).concat()
}

fn decode_notify_content(content: &[u8; NOTIFY_CONTENT_LENGTH]) -> [u64; 3] {
    let mut numbers = [0; 3];
    for (number, bytes) in numbers.iter_mut().zip(content.as_chunks::<8>().0) {
        *number = u64::from_be_bytes(*bytes);
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPI: RekeySpi = RekeySpi([7; 16]);

    #[test]
    fn response_is_bound_to_query_and_member() {
        let key = Secret::new(vec![1; 32]);
        let other = Secret::new(vec![2; 32]);
        let request = build_time_query(SPI, 77, 5, 12_000, &key).expect("a message");
        let query = parse(&request).expect("a valid query");
        assert_eq!((query.registration_id, query.estimate_ms), (77, 12_000));
        assert!(query.verify(&key) && !query.verify(&other));
        let response = query.build_response(12_345, &key).expect("a message");
        assert_eq!(response.len(), request.len(), "no amplification");
        assert_eq!(parse_time_response(&response, 77, 5, &key), Some(12_345));
        assert_eq!(
            parse_time_response(&response, 77, 6, &key),
            None,
            "response to an earlier query"
        );
        assert_eq!(parse_time_response(&response, 78, 5, &key), None);
        assert_eq!(parse_time_response(&response, 77, 5, &other), None);
        assert_eq!(parse_time_response(&request, 77, 5, &key), None, "a query is not a response");
        assert!(parse(&response).is_err());
    }

    #[test]
    fn an_unauthenticated_response_can_only_request_a_registration() {
        let key = Secret::new(vec![1; 32]);
        let request = build_registration_check(SPI, 0, 77, 5, &key).expect("a message");
        let query = parse(&request).expect("a valid query");
        assert_eq!(query.rekey_position(), Some((SPI, 0)));
        let known = query.build_response(9, &key).expect("a message");
        let unknown = query.build_reregister_response().expect("a message");
        assert_eq!(unknown.len(), request.len(), "no amplification");
        let read =
            |message: &[u8], nonce| parse_registration_check_response(message, 77, nonce, &key);
        assert_eq!(
            read(&known, 5),
            Some(RegistrationCheckResponse::Registered { pseudotime_ms: 9 })
        );
        assert_eq!(read(&unknown, 5), Some(RegistrationCheckResponse::RegisterAgain));
        assert_eq!(read(&unknown, 6), None, "the response must echo the nonce");
        assert_eq!(
            parse_time_response(&unknown, 77, 5, &key),
            None,
            "an unauthenticated response must not set the pseudotime"
        );
        let time = build_time_query(SPI, 77, 5, 0, &key).expect("a message");
        assert_eq!(parse(&time).expect("a valid query").rekey_position(), None);
    }

    #[test]
    fn rejects_query_or_response_with_flipped_bit() {
        let key = Secret::new(vec![1; 32]);
        let request = build_time_query(SPI, 77, 5, 0, &key).expect("a message");
        let query = parse(&request).expect("a valid query");
        let response = query.build_response(9, &key).expect("a message");
        // Skip byte 29, the payload header's reserved bits, which is the only byte that is not
        // checked.
        for byte in (0..request.len()).filter(|byte| *byte != 29) {
            for bit in 0..8 {
                let mut forged = (request.clone(), response.clone());
                forged.0[byte] ^= 1 << bit;
                forged.1[byte] ^= 1 << bit;
                let accepted = parse(&forged.0).is_ok_and(|query| query.verify(&key));
                assert!(!accepted, "bit {bit} of byte {byte} of the query");
                assert_eq!(parse_time_response(&forged.1, 77, 5, &key), None);
            }
        }
    }
}
