//! Tests that count lost packets, or that scrape all processes twice a second. Like those of every
//! module named `alone`, they run while no other test does.

mod netns_alerts;
mod netns_group;
mod netns_key_server_outage;
mod netns_volume;
