//! Helpers for the unit tests of this crate.

pub(crate) mod mock_operator;
pub(crate) mod test_netns;
