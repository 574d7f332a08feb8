//! Lenient parsing of user-written YAML files.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{Error, UserMessageFormatter};

/// Maximum number of YAML nodes in a file. This is enough for 100,000 pre-shared keys.
const MAX_NODES: usize = 1_000_000;

/// An error from parsing a YAML document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlError {
    /// The 1-based line and column of the error, if known.
    pub position: Option<(u64, u64)>,
    message: String,
}

impl fmt::Display for YamlError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for YamlError {}

impl From<Error> for YamlError {
    fn from(error: Error) -> Self {
        let error = error.without_snippet();
        let position = error.location();
        Self {
            position: position.map(|location| (location.line(), location.column())),
            message: match error {
                Error::Budget { breach: BudgetBreach::Nodes { .. }, .. } => {
                    format!("the file has more than {MAX_NODES} keys and values; remove entries")
                }
                Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => {
                    "values are nested more than 64 levels deep".to_owned()
                }
                _ => error.render_with_formatter(&UserMessageFormatter),
            },
        }
    }
}

/// Parses one YAML document.
///
/// A field without a value is treated as absent, as in the Kubernetes API. Non-breaking spaces,
/// common in text pasted from web pages and word processors, are treated as ordinary spaces.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    serde_saphyr::from_str_with_options(text, parser_options())
        .or_else(|error| match error.without_snippet() {
            Error::Budget { .. } => Err(error),
            _ => parse_lenient(text).ok_or(error),
        })
        .map_err(|error| match text.trim() {
            "" => YamlError { position: None, message: "the file is empty".to_owned() },
            _ => error.into(),
        })
}

fn parser_options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! { max_nodes: MAX_NODES, max_events: 4 * MAX_NODES },
    }
}

/// Parses YAML after replacing non-breaking spaces, and ignores null fields. This is the fallback
/// when strict parsing fails.
fn parse_lenient<T: DeserializeOwned>(text: &str) -> Option<T> {
    let mut value =
        serde_saphyr::from_str_with_options(&text.replace('\u{a0}', " "), parser_options()).ok()?;
    remove_null_fields(&mut value);
    serde_json::from_value(value).ok()
}

fn remove_null_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_null_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_null_fields),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Host {
        name: String,
        #[serde(default)]
        ports: Vec<u16>,
    }

    fn error_message(text: &str) -> String {
        let error = parse::<Host>(text).expect_err("the document is invalid");
        error.to_string()
    }

    #[test]
    fn accepts_null_fields_and_non_breaking_spaces() {
        let host = |ports: &[u16]| Host { name: "edge".to_owned(), ports: ports.to_vec() };
        for text in ["name: edge", "name: edge\nports:\n", "ports: ~\nname:\u{a0}edge"] {
            assert_eq!(parse(text), Ok(host(&[])), "{text:?}");
        }
        assert_eq!(parse("name:\u{a0}edge\nports: [22]"), Ok(host(&[22])));
        assert!(error_message("name:\nports: []").contains("null is not allowed here"));
    }

    #[test]
    fn numeric_string_keeps_leading_zeros() {
        assert_eq!(parse::<Host>("name: 0012").expect("a name").name, "0012");
        assert!(parse::<Host>("name: 0012\nports:\n").is_err());
    }

    #[test]
    fn reports_empty_file() {
        assert_eq!(error_message(" \n"), "the file is empty");
        assert_eq!(parse::<Vec<Host>>(""), Ok(Vec::new()));
    }

    #[test]
    fn errors_have_position_and_user_facing_message() {
        let two = error_message("name: a\n---\nname: b\n");
        assert!(two.contains("multiple found"), "{two}");
        let error = parse::<Host>("name: a\nport: 1\n").expect_err("no such field");
        assert_eq!(error.position.map(|(line, _)| line), Some(2));
        assert!(error.to_string().contains("`port`"), "{error}");
    }
}
