//! Wire formats of ISAKMP (RFC 2408 §3) and GDOI (RFC 6407 §5).
//!
//! The parser is strict about structure. Its memory use is at most a small multiple of the datagram
//! size. The parser also rejects unsupported values and names them in the error. A parsed policy
//! thus contains only values that a member can apply.

pub(crate) mod attribute;
mod delete;
mod endpoint;
pub(crate) mod error;
mod group_policy;
mod header;
mod kek_policy;
mod key_download;
mod notification;
mod payload;
mod proposal;
mod registry;
mod tek_policy;
mod traffic_selector;

pub use delete::Delete;
pub use endpoint::Endpoint;
pub use error::WireError;
pub use gikev2::wire::writer::Writer;
pub use group_policy::{GroupAssociatedPolicy, GroupPolicy};
pub use header::{
    Cookies, FLAG_ENCRYPTED, HEADER_LENGTH, Header, ISAKMP_VERSION, VERSION_OFFSET, is_gdoi_message,
};
pub use kek_policy::KekPolicy;
pub use key_download::{KekKeys, KeyDownload, SenderIds, TekKeys};
pub use notification::Notification;
pub use payload::{Payload, PayloadChain, Payloads, TrailingBytes};
pub use proposal::{DOI_GDOI, PROTOCOL_ISAKMP, Phase1Offer, Phase1Proposal};
pub use registry::{ExchangeType, NotifyType, PayloadType};
pub use tek_policy::{AddressPreservation, Direction, Encapsulation, EspTransform, TekPolicy};
pub use traffic_selector::TekSelector;
