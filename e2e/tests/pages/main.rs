//! Pages say what is so, and files mean what is in them.

mod compatibility;
mod conformance_page;
mod documentation;
mod saved_files;
