//! Log files for a member in node mode. Recent lines are kept in the member's state directory, so
//! that they survive restarts.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

const CURRENT_LOG_FILE: &str = "member.log";
const ROTATED_LOG_FILE: &str = "member.log.1";
/// Size at which the log file is rotated.
const MAX_LOG_FILE_BYTES: u64 = 64 << 10;

/// The agent's end of the log. It opens no existing file, because the member could have replaced
/// that by a link.
pub struct LogWriter {
    directory: PathBuf,
    file: Option<File>,
}

impl LogWriter {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, file: None }
    }

    pub fn append(&mut self, line: &str) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(|| self.rotate(), Ok)?;
        file.write_all(format!("{line}\n").as_bytes())?;
        self.file = (file.metadata()?.len() < MAX_LOG_FILE_BYTES).then_some(file);
        Ok(())
    }

    fn rotate(&self) -> io::Result<File> {
        let path = self.directory.join(CURRENT_LOG_FILE);
        match fs::rename(&path, self.directory.join(ROTATED_LOG_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = File::create_new(path)?;
        // The member chooses the content, and the agent trusts files that belong to root.
        fchown(&file, Some(self.directory.metadata()?.uid()), None)?;
        Ok(file)
    }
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
        let mut log = LogWriter::new(directory.path().to_owned());
        for number in 0..200 {
            log.append(&format!("{number:1023}")).expect("written");
        }
        let log = read(directory.path());
        let numbers = log.lines().map(|line| line.trim().parse::<u32>().expect("a number"));
        assert!(numbers.eq(128..200));
    }

    #[test]
    fn does_not_write_through_a_link() {
        let directory = tempfile::tempdir().expect("a directory");
        let target = tempfile::NamedTempFile::new().expect("a file");
        std::os::unix::fs::symlink(&target, directory.path().join(CURRENT_LOG_FILE))
            .expect("a link");
        let mut log = LogWriter::new(directory.path().to_owned());
        log.append("line").expect("written");
        assert_eq!(fs::read_to_string(&target).expect("read"), "");
        assert_eq!(read(directory.path()), "line\n");
    }
}
