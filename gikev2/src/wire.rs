//! Parsing and encoding of the IKEv2 header and payloads (RFC 7296 §3) and the G-IKEv2 payloads
//! (RFC 9838 §4).
//!
//! Parsers enforce structure and size limits but do not interpret values. Encoders return an error
//! instead of truncating a value that does not fit its length field.

pub mod access_list;
pub mod attribute;
pub mod auth;
pub mod cert;
pub mod delete;
pub mod encrypted;
pub mod error;
pub mod fragment;
pub mod group_id;
pub mod gsa;
pub mod header;
pub mod id;
pub mod kd;
pub mod ke;
pub mod message;
pub mod nonce;
pub mod notify;
pub mod payload;
pub mod private;
pub mod reader;
pub mod registry;
pub mod sa;
pub mod spi;
pub mod ts;
pub mod vendor_id;
pub mod writer;

pub use access_list::{AccessAction, AccessEntry, AccessList};
pub use attribute::Attribute;
pub use auth::Authentication;
pub use cert::{Certificate, CertificateRequest};
pub use delete::Delete;
pub use error::{FieldLocation, ParseError, WriteError};
pub use gsa::{
    DataSaPolicy, Direction, Encapsulation, GroupSecurityAssociation, GroupWidePolicy,
    RekeySaPolicy, SaPolicy,
};
pub use header::{Flags, Header};
pub use id::Identification;
pub use kd::{DataKeyBag, KeyBag, KeyDownload, MemberKeyBag, RekeyKeyBag, WrappedKey};
pub use ke::KeyExchange;
pub use message::{Message, ProtectedPayload};
pub use nonce::Nonce;
pub use notify::Notify;
pub use payload::{Payload, PayloadChain};
pub use registry::*;
pub use sa::{Proposal, SecurityAssociation, Transform};
pub use spi::{IkeSpi, RekeySpi, Spi};
pub use ts::{AddressRange, PortRange, TrafficSelector};
pub use vendor_id::VendorId;
