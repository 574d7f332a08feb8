//! Hands routing over from one member process to the next without a gap.

use serde::{Deserialize, Serialize};

use super::Network;
use super::destination_tables::TableParity;

/// The rule preference range and table parity in use. The serialized form is exchanged between
/// versions during a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RoutingSlots {
    first_preference: u32,
    odd_tables: bool,
}

impl Network {
    pub fn slots(&self) -> RoutingSlots {
        RoutingSlots {
            first_preference: self.first_preference,
            odd_tables: self.table_parity == TableParity::Odd,
        }
    }

    /// Takes over routing from the previous process. The first update uses the other preference
    /// range and tables, then removes the previous process's entries.
    pub fn take_over(&mut self, previous: RoutingSlots) {
        self.first_preference = previous.first_preference;
        self.table_parity = if previous.odd_tables {
            TableParity::Odd
        } else {
            TableParity::Even
        };
        (self.may_have_stale_routing, self.taking_over) = (false, true);
    }
}
