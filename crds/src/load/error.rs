//! Errors from loading manifest files.

use std::fmt;

use crate::kind::Kind;
use crate::{GROUP, VERSION};

/// All errors found in a manifest file; never empty.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", crate::text::join_errors(.0, "\n"))]
pub struct LoadErrors(pub Vec<LoadError>);

/// A single error in a manifest file, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadError {
    /// File name, as given by the caller.
    pub file: String,
    /// 1-based line number, if known.
    pub line: Option<u64>,
    /// 1-based document number; `None` if the error concerns the whole file.
    pub document: Option<usize>,
    /// Kind and name of the object if available, such as `GroupMember web`.
    pub object: Option<String>,
    /// Path of the invalid field, such as `spec.rules[0].source` or `items[0].spec`. Empty if the
    /// error concerns the whole document.
    pub field: String,
    /// The cause of the error.
    pub problem: Problem,
}

constructors! {
    LoadError(file: impl Into<String>, field: impl Into<String>, problem: Problem) {
        line, document, object,
    }
}

/// The cause of a manifest loading error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The text is not valid YAML.
    #[error("malformed YAML: {0}")]
    Malformed(String),
    /// The file exceeds a size limit.
    #[error("file has more than {most} {what}; split the file")]
    TooLong {
        /// The maximum number of documents or values per file.
        most: usize,
        /// The unit of the limit: "documents" or "values".
        what: &'static str,
    },
    /// The file contains no document.
    #[error("file contains no document; must contain at least one {}", format_supported_kinds())]
    Empty,
    /// The document is a list or a bare value.
    #[error("a manifest must be an object with `apiVersion`, `kind`, `metadata` and `spec`")]
    NotAnObject,
    /// The `apiVersion` is not supported.
    #[error("'{found}' is not supported; must be '{GROUP}/{VERSION}'")]
    UnknownVersion {
        /// The document's `apiVersion`.
        found: String,
    },
    /// The `kind` is not a getvpn resource.
    #[error("'{found}' is not supported; must be one of {}", format_supported_kinds())]
    UnknownKind {
        /// The document's `kind`.
        found: String,
    },
    /// An earlier document has the same kind and name.
    #[error("duplicate object: document {first} has the same kind and name")]
    Duplicate {
        /// 1-based index of the first document with this kind and name.
        first: usize,
    },
    /// The object violates the schema or a CEL rule.
    #[error("{0}")]
    Invalid(String),
}

fn format_supported_kinds() -> String {
    Kind::ALL.map(|kind| format!("'{kind}'")).join(", ")
}

impl LoadError {
    /// Creates an error that concerns the whole file.
    pub(super) fn for_file(file: &str, line: Option<u64>, problem: Problem) -> Self {
        Self {
            file: file.to_owned(),
            line,
            document: None,
            object: None,
            field: String::new(),
            problem,
        }
    }
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        f.write_str(": ")?;
        match (self.document, &self.object) {
            (Some(number), Some(object)) => write!(f, "document {number} ({object}): ")?,
            (Some(number), None) => write!(f, "document {number}: ")?,
            (None, _) => {}
        }
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        self.problem.fmt(f)
    }
}

impl std::error::Error for LoadError {}
