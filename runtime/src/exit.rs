//! Exit codes shared by all binaries, so that scripts can distinguish failure causes.

/// Successful exit.
pub const OK: u8 = 0;
/// The process failed after startup.
pub const FAILURE: u8 = 1;
/// The process could not start because of its command line, configuration or environment.
pub const USAGE: u8 = 2;
/// Checks were run and at least one failed.
pub const CHECKS_FAILED: u8 = 3;
/// Stored data is corrupt, or was encrypted with a different key.
pub const DATA_CORRUPT: u8 = 10;
/// A disk write failed (disk full or I/O error).
pub const DISK_WRITE_FAILED: u8 = 11;
/// The data directory belongs to a different key server cluster or a different application.
pub const DATA_OWNER_MISMATCH: u8 = 12;
/// Another process holds the lock on the data directory.
pub const DATA_DIR_LOCKED: u8 = 13;
