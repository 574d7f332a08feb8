//! Whole exchanges between our two ends.

mod certificates;
mod hostile;
mod nat;
mod push;
mod registration;
mod reliability;
