//! Tools that measure getvpn: `getvpn-bench` for the data path, and `getvpn-load` for key servers
//! and the operator.

pub mod bench;
pub mod load;
