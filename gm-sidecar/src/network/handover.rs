//! Hands routing over from one member process to the next without a gap.

use serde::{Deserialize, Serialize};

use super::Network;
use super::destination_tables::Turn;

/// The rule preference range and table parity in use. The serialized form is exchanged between
/// versions during a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Position {
    first_preference: u32,
    odd_tables: bool,
}

impl Network {
    pub fn position(&self) -> Position {
        Position {
            first_preference: self.first_preference,
            odd_tables: self.turn == Turn::Odd,
        }
    }

    /// Takes over routing from the previous process. The first update uses the other preference
    /// range and tables, then removes the previous process's entries.
    pub fn succeed(&mut self, before: Position) {
        self.first_preference = before.first_preference;
        self.turn = if before.odd_tables {
            Turn::Odd
        } else {
            Turn::Even
        };
        (self.inherited, self.succeeds) = (false, true);
    }
}
