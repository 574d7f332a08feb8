//! Helpers for the unit tests of this crate.

pub(crate) mod mock_operator;
pub(crate) mod rules;
pub(crate) mod test_netns;
pub(crate) mod test_pod;
