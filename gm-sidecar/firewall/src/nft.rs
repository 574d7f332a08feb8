//! The part of nftables that members use. Each type displays in the syntax of `nft`, and nothing
//! reads that text back.

mod elements;
mod expression;
pub mod fields;
mod rule;
mod script;
mod table;

use gm_core::ip::Family;

pub use elements::{
    ElementChange, ElementField, ElementValue, ListedElement, SetElementBatch, encode_fields,
    set_for_address, set_key,
};
pub use expression::{Ct, End, Expr, Layer, Meta, Side, Symbol, Value};
pub use rule::{Operator, Refusal, Rule, SetOperation, Statement, count, goto, jump, raw};
pub use script::{ObjectKind, Script};
pub use table::{Chain, ChainType, Devices, Hook, HookPoint, Set, Table, TableFamily, TableName};

pub const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// Returns the `nft` header and `nfproto` keywords for `family`, such as `("ip6", "ipv6")`.
pub const fn family_keywords(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("ip", "ipv4"),
        Family::V6 => ("ip6", "ipv6"),
    }
}

/// Returns `<name>_ipv4` or `<name>_ipv6`.
pub fn with_family(name: &str, family: Family) -> String {
    [name, "_", family_keywords(family).1].concat()
}
