//! Labels of pods that may not exist yet.

use crate::objects::labels::Labels;

/// The value of a label, as far as it is known.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Label<'a> {
    Value(&'a str),
    Absent,
    Unknown,
}

impl<'a> Label<'a> {
    pub(super) fn find(labels: Option<&'a Labels>, key: &str) -> Self {
        labels.map_or(Self::Unknown, |it| it.get(key).map_or(Self::Absent, |it| Self::Value(it)))
    }

    /// Returns whether the label exists and passes `test`, or `None` if that is unknown.
    pub(super) fn satisfies(self, test: impl Fn(&str) -> bool) -> Option<bool> {
        match self {
            Self::Value(value) => Some(test(value)),
            Self::Absent => Some(false),
            Self::Unknown => None,
        }
    }
}
