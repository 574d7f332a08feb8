//! Hands routing over from one member process to the next without a gap.

use serde::{Deserialize, Serialize};

use super::RoutingManager;
use super::destination_tables::TableParity;

/// The `ip rule` preferences and routing table IDs that a member process uses.
///
/// This struct is serialized and passed to the replacement process, which may run a different
/// version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RoutingIdsInUse {
    first_preference: u32,
    odd_tables: bool,
}

impl RoutingManager {
    pub fn routing_ids_in_use(&self) -> RoutingIdsInUse {
        RoutingIdsInUse {
            first_preference: self.first_preference,
            odd_tables: self.table_parity == TableParity::Odd,
        }
    }

    /// Takes over routing from the previous member process.
    ///
    /// The next routing update installs new rules and routes before removing the old ones. It
    /// avoids the preferences and table IDs in `previous`.
    pub fn take_over_routing(&mut self, previous: RoutingIdsInUse) {
        self.first_preference = previous.first_preference;
        self.table_parity = if previous.odd_tables { TableParity::Odd } else { TableParity::Even };
        (self.may_have_stale_routing, self.taking_over) = (false, true);
    }
}
