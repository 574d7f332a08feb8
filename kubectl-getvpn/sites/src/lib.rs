//! The CA and the key server configuration of sites. The lab uses them too.

pub mod ca;
pub mod key_server_config;
