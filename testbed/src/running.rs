//! The Linux-only part of the lab, which uses network namespaces and packet sockets.

use super::{address, error, name, plan, resources, site};

pub mod admin;
pub mod apply;
pub mod capture;
mod command;
pub mod control;
pub mod down;
pub mod interrupt;
mod multicast_forwarder;
pub mod multicast_router;
pub mod namespace;
pub mod network;
pub mod node_control;
mod packet_socket;
pub mod ping;
pub mod preflight;
pub mod progress;
pub mod provision;
pub mod rig;
mod site_network;
mod socket_option;
pub mod state;
pub mod traffic;
pub mod up;
pub mod user_namespace;
pub mod wait;
