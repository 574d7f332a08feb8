//! Lenient parsing of user-written YAML files.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::{Error, UserMessageFormatter};

/// An error from parsing a YAML document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlError {
    /// The 1-based line and column of the error, if known.
    pub position: Option<(u64, u64)>,
    what: String,
}

impl fmt::Display for YamlError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.what)
    }
}

impl std::error::Error for YamlError {}

impl From<Error> for YamlError {
    fn from(error: Error) -> Self {
        let error = error.without_snippet();
        let position = error.location();
        Self {
            position: position.map(|place| (place.line(), place.column())),
            what: error.render_with_formatter(&UserMessageFormatter),
        }
    }
}

/// Parses one YAML document.
///
/// A field without a value is treated as absent, as in the Kubernetes API. Non-breaking spaces,
/// common in text pasted from web pages and word processors, are treated as ordinary spaces.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    serde_saphyr::from_str(text)
        .or_else(|error| meant(text).ok_or(error))
        .map_err(|error| match text.trim() {
            "" => YamlError {
                position: None,
                what: "the file is empty".to_owned(),
            },
            _ => error.into(),
        })
}

/// Retries a document that failed to parse, after replacing non-breaking spaces and removing null
/// fields.
fn meant<T: DeserializeOwned>(text: &str) -> Option<T> {
    let mut value = serde_saphyr::from_str(&text.replace('\u{a0}', " ")).ok()?;
    drop_empty(&mut value);
    serde_json::from_value(value).ok()
}

fn drop_empty(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_empty);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_empty),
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

    fn said(text: &str) -> String {
        let error = parse::<Host>(text).expect_err("the document is invalid");
        error.to_string()
    }

    #[test]
    fn empty_fields_and_other_spaces_are_read_as_they_are_meant() {
        let host = |ports: &[u16]| Host {
            name: "edge".to_owned(),
            ports: ports.to_vec(),
        };
        for text in [
            "name: edge",
            "name: edge\nports:\n",
            "ports: ~\nname:\u{a0}edge",
        ] {
            assert_eq!(parse(text), Ok(host(&[])), "{text:?}");
        }
        assert_eq!(parse("name:\u{a0}edge\nports: [22]"), Ok(host(&[22])));
        assert!(said("name:\nports: []").contains("null is not allowed here"));
    }

    #[test]
    fn digits_that_are_a_name_never_become_a_number_and_back() {
        assert_eq!(parse::<Host>("name: 0012").expect("a name").name, "0012");
        assert!(parse::<Host>("name: 0012\nports:\n").is_err());
    }

    #[test]
    fn an_empty_file_is_called_so() {
        assert_eq!(said(" \n"), "the file is empty");
        assert_eq!(parse::<Vec<Host>>(""), Ok(Vec::new()));
    }

    #[test]
    fn what_is_wrong_is_told_with_its_place_and_no_advice_for_programmers() {
        let two = said("name: a\n---\nname: b\n");
        assert!(two.contains("multiple found"), "{two}");
        let error = parse::<Host>("name: a\nport: 1\n").expect_err("no such field");
        assert_eq!(error.position.map(|(line, _)| line), Some(2));
        assert!(error.to_string().contains("`port`"), "{error}");
    }
}
