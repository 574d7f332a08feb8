//! Tests of all payload parsers and writers. Values must round-trip, arbitrary input must not cause
//! a panic, and each format rule has an input that violates only that rule.

mod arbitrary;
mod malformed;
mod strategies;

use gdoi::wire::{
    Chain, Delete, End, GroupAssociatedPolicy, GroupPolicy, KeyDownload, Notification, Payload,
    PayloadType, Payloads, Phase1Offer, WireError, Writer,
};
use gikev2::wire::{Identification, WriteError};

/// A parsed payload of any type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Offer(Phase1Offer),
    Policy(GroupPolicy),
    Keys(KeyDownload),
    Delete(Delete),
    Notification(Notification),
    Identification(Identification),
    GroupWide(GroupAssociatedPolicy),
}

type Parser = fn(&Payload<'_>) -> Result<Content, WireError>;

/// Parser for each payload type. The SA payload appears twice, because its format differs between
/// phase 1 and GDOI.
pub(crate) const PARSERS: [(PayloadType, Parser); 7] = [
    (PayloadType::SECURITY_ASSOCIATION, |payload| {
        Phase1Offer::parse(payload).map(Content::Offer)
    }),
    (PayloadType::SECURITY_ASSOCIATION, |payload| {
        GroupPolicy::parse(payload).map(Content::Policy)
    }),
    (PayloadType::KEY_DOWNLOAD, |payload| {
        KeyDownload::parse(payload).map(Content::Keys)
    }),
    (PayloadType::DELETE, |payload| {
        Delete::parse(payload).map(Content::Delete)
    }),
    (PayloadType::NOTIFICATION, |payload| {
        Notification::parse(payload).map(Content::Notification)
    }),
    (PayloadType::IDENTIFICATION, |payload| {
        let read = Identification::parse(&mut payload.reader());
        Ok(Content::Identification(read?))
    }),
    (PayloadType::GROUP_ASSOCIATED_POLICY, |payload| {
        GroupAssociatedPolicy::parse(payload).map(Content::GroupWide)
    }),
];

impl Content {
    /// Returns the index of this payload's parser in [`PARSERS`].
    pub(crate) fn parser(&self) -> usize {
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
            Self::Identification(content) => writer.bytes(&content.body()),
            Self::GroupWide(content) => content.write(&mut writer),
        }
        Ok(writer.octets().to_vec())
    }
}

/// Parses `body` with the parser at index `parser`.
pub(crate) fn parse(parser: usize, body: &[u8]) -> Result<Content, WireError> {
    let (payload_type, parse) = PARSERS[parser];
    let mut chain = Chain::new();
    chain.push_octets(payload_type, body).expect("fits");
    let payloads = Payloads::parse(chain.first(), chain.octets(), 0, End::Exact)?;
    parse(&payloads.one(payload_type)?)
}
