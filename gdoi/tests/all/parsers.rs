//! Tests of all payload parsers and writers. Values must round-trip, arbitrary input must not cause
//! a panic, and each format rule has an input that violates only that rule.

mod arbitrary;
mod malformed;
mod strategies;

use gdoi::wire::{
    Delete, GroupAssociatedPolicy, GroupPolicy, KeyDownload, Notification, Payload, PayloadChain,
    PayloadType, Payloads, Phase1Offer, TrailingBytes, WireError, Writer,
};
use gikev2::wire::{Identification, WriteError};

/// A parsed payload of any type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AnyPayload {
    Offer(Phase1Offer),
    Policy(GroupPolicy),
    Keys(KeyDownload),
    Delete(Delete),
    Notification(Notification),
    Identification(Identification),
    GroupWide(GroupAssociatedPolicy),
}

type Parser = fn(&Payload<'_>) -> Result<AnyPayload, WireError>;

/// Parser for each payload type. The SA payload appears twice, because its format differs between
/// phase 1 and GDOI.
pub(crate) const PARSERS: [(PayloadType, Parser); 7] = [
    (PayloadType::SECURITY_ASSOCIATION, |payload| {
        Phase1Offer::parse(payload).map(AnyPayload::Offer)
    }),
    (PayloadType::SECURITY_ASSOCIATION, |payload| {
        GroupPolicy::parse(payload).map(AnyPayload::Policy)
    }),
    (PayloadType::KEY_DOWNLOAD, |payload| KeyDownload::parse(payload).map(AnyPayload::Keys)),
    (PayloadType::DELETE, |payload| Delete::parse(payload).map(AnyPayload::Delete)),
    (PayloadType::NOTIFICATION, |payload| {
        Notification::parse(payload).map(AnyPayload::Notification)
    }),
    (PayloadType::IDENTIFICATION, |payload| {
        let read = Identification::parse(&mut payload.reader());
        Ok(AnyPayload::Identification(read?))
    }),
    (PayloadType::GROUP_ASSOCIATED_POLICY, |payload| {
        GroupAssociatedPolicy::parse(payload).map(AnyPayload::GroupWide)
    }),
];

impl AnyPayload {
    /// Returns the index of this payload's parser in [`PARSERS`].
    pub(crate) fn parser_index(&self) -> usize {
        match self {
            Self::Offer(_) => 0,
            Self::Policy(_) => 1,
            Self::Keys(_) => 2,
            Self::Delete(_) => 3,
            Self::Notification(_) => 4,
            Self::Identification(_) => 5,
            Self::GroupWide(_) => 6,
        }
    }

    /// Encodes the payload body.
    pub(crate) fn write(&self) -> Result<Vec<u8>, WriteError> {
        let mut writer = Writer::new();
        match self {
            Self::Offer(content) => content.write(&mut writer)?,
            Self::Policy(content) => content.write(&mut writer)?,
            Self::Keys(content) => content.write(&mut writer)?,
            Self::Delete(content) => content.write(&mut writer)?,
            Self::Notification(content) => content.write(&mut writer)?,
            Self::Identification(content) => writer.write_bytes(&content.encode_body()),
            Self::GroupWide(content) => content.write(&mut writer),
        }
        Ok(writer.as_bytes().to_vec())
    }
}

/// Parses `body` with the parser at index `parser`.
pub(crate) fn parse(parser: usize, body: &[u8]) -> Result<AnyPayload, WireError> {
    let (payload_type, parse) = PARSERS[parser];
    let mut chain = PayloadChain::new();
    chain.push_bytes(payload_type, body).expect("fits");
    let payloads =
        Payloads::parse(chain.first_payload_type(), chain.as_bytes(), 0, TrailingBytes::Forbidden)?;
    parse(&payloads.find_exactly_one(payload_type)?)
}
