//! Routes from one process of a member to the next, without a moment in which there are none.

use serde::{Deserialize, Serialize};

use super::Network;
use super::destination_tables::Turn;

/// Which of the two places for rules, and for tables, are in use. Processes of different versions tell each other this.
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

    /// Goes on where the process before stands: the first change takes the other places, and then removes what that one made.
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
