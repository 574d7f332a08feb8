//! Integration tests of the G-IKEv2 library: known answers, arbitrary input, and exchanges between
//! initiator and responder.

mod algorithms;
mod authorities;
mod certificates;
mod dialogues;
mod key_wrap;
mod known_answers;
mod own_certificate;
mod parsers;
mod signatures;

mod support;
