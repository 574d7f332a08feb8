//! Tests of complete exchanges between the initiator and the responder.

mod certificates;
mod hostile;
mod nat;
mod push;
mod registration;
mod reliability;
