//! Hands routing over from one member process to the next without a gap.

use serde::{Deserialize, Serialize};

use super::destination_tables::TableParity;
use super::{MAX_ROUTING_RULES, NetworkError, RoutingManager};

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

    /// Takes over routing from a process that has exited, by reading its IDs from the kernel.
    pub(super) async fn take_over_stale_routing(&mut self) -> Result<(), NetworkError> {
        let middle = self.preference.saturating_add(MAX_ROUTING_RULES);
        let lower = self.preference..middle;
        let upper = middle..self.last_rule_preference();
        let lower_tables = self.kernel.list_rule_tables(&lower).await?;
        let upper_tables = self.kernel.list_rule_tables(&upper).await?;
        // A process that was killed during an update leaves rules in both ranges. The shorter list
        // is the one that it was adding or deleting.
        let (used, tables, unused) = if lower_tables.len() >= upper_tables.len() {
            (lower, lower_tables, upper)
        } else {
            (upper, upper_tables, lower)
        };
        self.kernel.remove_rules_in_range(&unused).await?;
        let is_odd = |table: &u32| {
            let offset = table.saturating_sub(self.params.table);
            offset > 1 && offset % 2 == 1
        };
        let odd_tables = tables.iter().any(is_odd);
        self.take_over_routing(RoutingIdsInUse { first_preference: used.start, odd_tables });
        Ok(())
    }
}
