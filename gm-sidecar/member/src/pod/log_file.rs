//! Log files for a member in node mode. Recent lines are kept in the member's state directory, so
//! that they survive restarts.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const CURRENT_LOG_FILE: &str = "member.log";
const ROTATED_LOG_FILE: &str = "member.log.1";
/// Size at which the log file is rotated.
const MAX_LOG_FILE_BYTES: u64 = 64 << 10;

pub fn append(directory: &Path, line: &str) -> io::Result<()> {
    let path = directory.join(CURRENT_LOG_FILE);
    let mut file = File::options().create(true).append(true).open(&path)?;
    file.write_all(format!("{line}\n").as_bytes())?;
    if file.metadata()?.len() >= MAX_LOG_FILE_BYTES {
        fs::rename(path, directory.join(ROTATED_LOG_FILE))?;
    }
    Ok(())
}

/// Returns the contents of the rotated and current log files, oldest line first.
pub(super) fn read(directory: &Path) -> String {
    [ROTATED_LOG_FILE, CURRENT_LOG_FILE]
        .map(|name| fs::read_to_string(directory.join(name)).unwrap_or_default())
        .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_newest_lines_within_the_size_limit() {
        let directory = tempfile::tempdir().expect("a directory");
        for number in 0..200 {
            append(directory.path(), &format!("{number:1023}")).expect("written");
        }
        let log = read(directory.path());
        let numbers = log
            .lines()
            .map(|line| line.trim().parse::<u32>().expect("a number"));
        assert!(numbers.eq(128..200));
    }
}
