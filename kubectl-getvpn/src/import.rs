//! Converts other vendors' configurations to getvpn resources.

pub mod cisco_ios;
mod yaml;
