//! Reports which traffic is encrypted, and why.

pub mod completeness;
pub mod drops;
pub mod edges;
pub mod enforcement;
pub mod explain;
pub mod exposure;
pub mod findings;
pub mod ledgers;
pub mod verdict;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

/// Time by which a packet can seem more recent than it is, through rounding and a delayed message.
const MAX_DATING_ERROR_SECONDS: i64 = 5;

fn to_time(seconds: i64) -> Time {
    Time(Timestamp::from_second(seconds).unwrap_or_default())
}
