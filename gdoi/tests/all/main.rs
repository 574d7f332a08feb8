//! Integration tests of the GDOI library: known answers, arbitrary input, and exchanges between
//! initiator and responder.

mod capture;
mod dialogues;
mod known_answers;
mod parsers;
mod support;
