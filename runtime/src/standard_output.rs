//! Writes to stdout and stderr without panicking.
//!
//! The reader of a pipe, such as `head`, may exit at any time. `println!` and `eprintln!` then
//! panic, so binaries use these functions instead.
//!
//! They also escape control characters, so that text from files and peers cannot control the terminal.

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// Writes `text` to stdout and flushes it. Use [`is_broken_pipe`] to check whether an error means
/// that the reader has exited.
pub fn write(text: fmt::Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(escape_control_chars(&text.to_string()).as_bytes())?;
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
    let _ = writeln!(io::stderr().lock(), "{}", escape_control_chars(&line.to_string()));
}

/// Like `eprintln!`, but does not panic. Formats its arguments and calls [`print_error`].
#[macro_export]
macro_rules! print_error {
    ($($arguments:tt)+) => { $crate::standard_output::print_error(format_args!($($arguments)+)) };
}

/// Escapes control characters except newlines and tabs. The escapes are also valid in JSON strings.
fn escape_control_chars(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Quotes a path for a command that the user may paste into a POSIX shell.
pub fn shell_quote(path: impl AsRef<Path>) -> String {
    let path = path.as_ref().to_string_lossy();
    // Keep a leading `-` from being parsed as an option.
    let prefix = if path.starts_with('-') && path != "-" { "./" } else { "" };
    // Quoting fails only for NUL bytes, which no path contains.
    format!("{prefix}{}", shlex::try_quote(&path).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_escapes_become_json_escapes() {
        assert_eq!(escape_control_chars("a\t\x1b[1m\u{9b}\r\n"), "a\t\\u001b[1m\\u009b\\u000d\n");
    }

    #[test]
    fn paths_are_quoted_only_if_necessary() {
        assert_eq!(shell_quote("/etc/getvpn/psk.key"), "/etc/getvpn/psk.key");
        assert_eq!(shell_quote("my keys; $(x)"), "'my keys; $(x)'");
        assert_eq!(shell_quote("-R"), "./-R");
    }
}
