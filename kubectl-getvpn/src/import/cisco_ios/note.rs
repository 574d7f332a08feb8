//! What the reader of an import must know.

use std::fmt;

/// How much a note matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Weight {
    /// It works the same way; a name or the place of a setting is another one.
    Hint,
    /// It works in another way than before.
    Changed,
    /// It is not in the result.
    Lost,
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hint => "hint",
            Self::Changed => "changed",
            Self::Lost => "lost",
        })
    }
}

/// One thing that is not as it was, and why. It never repeats a key or a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Name of the source.
    pub source: String,
    /// Line in it; 0 for the source as a whole.
    pub line: usize,
    pub weight: Weight,
    /// What, why, and what to do.
    pub message: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
        }
        write!(f, ": {}: {}", self.weight, self.message)
    }
}

/// Most notes that are kept of one import.
const MOST: usize = 5_000;

#[derive(Debug, Default)]
pub(super) struct Notes {
    sources: Vec<String>,
    all: Vec<(usize, Note)>,
    /// What is said after everything else.
    last: Vec<Note>,
    /// Reasons why there can be no result.
    pub(super) obstacles: Vec<Note>,
    /// Notes for which there was no room.
    dropped: usize,
}

impl Notes {
    /// Adds a source; its number.
    pub(super) fn open(&mut self, source: &str) -> usize {
        self.sources.push(one_line(source));
        self.sources.len() - 1
    }

    fn note(&self, source: usize, line: usize, weight: Weight, message: &str) -> Note {
        Note {
            source: self.name(source).to_owned(),
            line,
            weight,
            message: one_line(message),
        }
    }

    /// Adds a note about a line of a source.
    pub(super) fn add(
        &mut self,
        source: usize,
        line: usize,
        weight: Weight,
        message: impl AsRef<str>,
    ) {
        if self.all.len() >= MOST {
            self.dropped = self.dropped.saturating_add(1);
            return;
        }
        let note = self.note(source, line, weight, message.as_ref());
        let known = self.all.iter().any(|(_, other)| *other == note);
        if !known {
            self.all.push((source, note));
        }
    }

    /// Adds a note that sums up what is missing; it comes after those about lines.
    pub(super) fn sum_up(&mut self, source: usize, message: impl AsRef<str>) {
        let note = self.note(source, 0, Weight::Lost, message.as_ref());
        self.last.push(note);
    }

    /// Name of a source.
    pub(super) fn name(&self, source: usize) -> &str {
        self.sources.get(source).map_or("", String::as_str)
    }

    /// Adds a reason why there can be no result.
    pub(super) fn refuse(&mut self, source: usize, line: usize, message: impl AsRef<str>) {
        let note = self.note(source, line, Weight::Lost, message.as_ref());
        self.obstacles.push(note);
    }

    /// All notes, by source and line.
    pub(super) fn finish(mut self) -> Vec<Note> {
        if self.dropped > 0 {
            let message = format!(
                "there are {} more notes than are shown; import fewer configurations at a time",
                self.dropped
            );
            self.sum_up(0, message);
        }
        self.all.sort_by_key(|(source, note)| (*source, note.line));
        let all = self.all.into_iter().map(|(_, note)| note);
        all.chain(self.last).collect()
    }
}

/// A note is one line, whatever was in the configuration.
fn one_line(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
