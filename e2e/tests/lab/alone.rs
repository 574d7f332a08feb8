//! Tests that measure latency or packet loss at high rates, or that scrape all processes twice a
//! second. They run one at a time, so that load from other tests does not distort the results.

mod netns_alerts;
mod netns_group;
mod netns_latency;
