//! Tests a member's configuration and the inputs that it takes from Nodes, Pods and Services.

mod document;
mod fixture;
mod flows;
mod key_servers;
mod node_context;
