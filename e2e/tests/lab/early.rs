//! Tests that wait for minutes. The module name sorts early, so they start first and overlap with
//! the other tests.

mod netns_key_server_outage;
mod netns_missed_rekeys;
