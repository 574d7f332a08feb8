//! Checks that the documentation matches the code, and that input files parse the same in every
//! encoding.

mod compatibility;
mod conformance_page;
mod documentation;
mod file_encodings;
