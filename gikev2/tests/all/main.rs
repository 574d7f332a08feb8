//! Integration tests of the G-IKEv2 library: known answers, arbitrary input, and exchanges between
//! initiator and responder.

mod algorithms;
mod ca_constraints;
mod certificates;
mod dialogues;
mod key_wrap;
mod known_answers;
mod local_certificate;
mod parsers;
mod signatures;

mod support;
