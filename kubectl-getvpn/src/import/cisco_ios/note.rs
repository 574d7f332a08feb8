//! Messages that tell the user how the imported resources differ from the IOS configuration.

use std::fmt;

/// The severity of an import note.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The setting was imported with the same behaviour, but getvpn configures it differently.
    Hint,
    /// The setting was imported with different behaviour.
    Changed,
    /// The setting was not imported.
    Lost,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hint => "hint",
            Self::Changed => "changed",
            Self::Lost => "lost",
        })
    }
}

/// A message that tells the user how and why the imported resources differ from the IOS
/// configuration. It never contains keys or passwords.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportNote {
    /// Name of the input file.
    pub source: String,
    /// Line number, or 0 if the note applies to the whole file.
    pub line: usize,
    pub severity: Severity,
    /// Text that explains what the import changed, why, and what the user can do.
    pub message: String,
}

impl fmt::Display for ImportNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
        }
        write!(f, ": {}: {}", self.severity, self.message)
    }
}

/// Maximum number of messages that one import reports to the user.
const MAX_NOTES: usize = 5_000;

#[derive(Debug, Default)]
pub(super) struct ImportNotes {
    sources: Vec<String>,
    all: Vec<(usize, ImportNote)>,
    /// Messages about a whole input file. They are printed last.
    summaries: Vec<ImportNote>,
    /// Fatal problems that prevent the import.
    pub(super) blockers: Vec<ImportNote>,
    /// Number of messages that were discarded because they exceeded `MAX_NOTES`.
    dropped: usize,
}

impl ImportNotes {
    /// Registers an input file and returns its index.
    pub(super) fn add_source(&mut self, source: &str) -> usize {
        self.sources.push(to_single_line(source));
        self.sources.len() - 1
    }

    fn build_note(
        &self,
        source: usize,
        line: usize,
        severity: Severity,
        message: &str,
    ) -> ImportNote {
        ImportNote {
            source: self.source_name(source).to_owned(),
            line,
            severity,
            message: to_single_line(message),
        }
    }

    /// Adds a note about a line of an input file, unless it is a duplicate.
    pub(super) fn add(
        &mut self,
        source: usize,
        line: usize,
        severity: Severity,
        message: impl AsRef<str>,
    ) {
        if self.all.len() >= MAX_NOTES {
            self.dropped = self.dropped.saturating_add(1);
            return;
        }
        let note = self.build_note(source, line, severity, message.as_ref());
        let duplicate = self.all.iter().any(|(_, other)| *other == note);
        if !duplicate {
            self.all.push((source, note));
        }
    }

    /// Reports that part of an input file was not imported. The message is printed after all
    /// messages about individual lines.
    pub(super) fn add_summary(&mut self, source: usize, message: impl AsRef<str>) {
        let note = self.build_note(source, 0, Severity::Lost, message.as_ref());
        self.summaries.push(note);
    }

    /// Returns the name of the input file with index `source`.
    pub(super) fn source_name(&self, source: usize) -> &str {
        self.sources.get(source).map_or("", String::as_str)
    }

    /// Records a fatal problem that prevents the import.
    pub(super) fn add_fatal_error(&mut self, source: usize, line: usize, message: impl AsRef<str>) {
        let note = self.build_note(source, line, Severity::Lost, message.as_ref());
        self.blockers.push(note);
    }

    /// Returns all notes sorted by input file and line, followed by the summaries.
    pub(super) fn finish(mut self) -> Vec<ImportNote> {
        if self.dropped > 0 {
            let message = format!(
                "{} more notes are not shown; import fewer configurations at a time",
                self.dropped
            );
            self.add_summary(0, message);
        }
        self.all.sort_by_key(|(source, note)| (*source, note.line));
        let all = self.all.into_iter().map(|(_, note)| note);
        all.chain(self.summaries).collect()
    }
}

/// Replaces control characters with spaces, so that a note is always a single line.
fn to_single_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
