//! Writes to stdout and stderr without panicking.
//!
//! The reader of a pipe, such as `head`, may exit at any time. `println!` and `eprintln!` then
//! panic, so binaries use these functions instead.

use std::fmt;
use std::io::{self, ErrorKind, Write};

/// Writes `text` to stdout and flushes it. Use [`is_broken_pipe`] to check whether an error means
/// that the reader has exited.
pub fn write(text: fmt::Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_fmt(text)?;
    out.flush()
}

/// Returns whether an error from [`write()`] only means that the reader closed the pipe.
pub fn is_broken_pipe(error: &io::Error) -> bool {
    error.kind() == ErrorKind::BrokenPipe
}

/// Writes a command's short output to stdout. A broken pipe is ignored, so that it does not change
/// the exit code. Other I/O errors, such as a full disk, are returned.
pub fn print_output(text: fmt::Arguments<'_>) -> io::Result<()> {
    match write(text) {
        Err(error) if is_broken_pipe(&error) => Ok(()),
        written => written,
    }
}

/// Writes a line to stderr. Errors are ignored, because there is nowhere left to report them.
pub fn print_error(line: fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr().lock(), "{line}");
}

/// Like `eprintln!`, but does not panic. Formats its arguments and calls [`print_error`].
#[macro_export]
macro_rules! print_error {
    ($($arguments:tt)+) => { $crate::standard_output::print_error(format_args!($($arguments)+)) };
}
