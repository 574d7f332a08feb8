//! Tests that wait for minutes. The module name sorts early, so they start first and overlap with
//! the other tests.

mod netns_silence;
mod netns_unreached;
