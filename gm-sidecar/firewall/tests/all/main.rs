//! Tests of the tables that need no kernel. The member's tests compare the tracer with one.

mod access_list;
mod drops;
mod filters;
mod golden;
mod members;
mod plaintext_limit;
mod roster;
mod traced;
