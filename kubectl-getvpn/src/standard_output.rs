//! Macros that write to standard output and propagate write errors, such as a broken pipe, instead
//! of panicking.

use std::fmt;

use testbed::error::LabError;

pub(crate) fn write(text: fmt::Arguments<'_>) -> Result<(), LabError> {
    runtime::standard_output::write(text).map_err(LabError::Output)
}

/// Prints like `println!`, but propagates a write error with `?` instead of panicking.
macro_rules! try_println {
    ($($arguments:tt)+) => {
        $crate::standard_output::write(format_args!("{}\n", format_args!($($arguments)+)))?
    };
}

/// Prints like `print!`, but propagates a write error with `?` instead of panicking.
macro_rules! try_print {
    ($($arguments:tt)+) => { $crate::standard_output::write(format_args!($($arguments)+))? };
}
