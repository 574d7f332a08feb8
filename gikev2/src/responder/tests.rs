//! Tests against peers that authenticate and then violate the protocol.

mod hostile_inband;
mod hostile_initiator;
mod hostile_key_server;
