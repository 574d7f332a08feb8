//! kubectl's JSONPath templates, for `-o jsonpath` and `-o custom-columns`.

use jsonpath_rust::JsonPath as _;
use serde_json::Value;

/// Maximum length of a template in bytes.
const MAX_TEMPLATE_LEN: usize = 4096;

/// A validated JSONPath expression in the syntax of RFC 9535.
#[derive(Debug, PartialEq, Eq)]
pub struct Query(String);

impl Query {
    /// Parses a kubectl-style JSONPath expression. The leading `$` is optional, and `\.` escapes a
    /// dot in a field name.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut query = "$".to_owned();
        let mut depth = 0;
        let mut characters = text.trim().trim_start_matches(['$', '@']).chars().peekable();
        while let Some(character) = characters.next() {
            depth += i32::from(character == '[') - i32::from(character == ']');
            match character {
                _ if depth > 0 || character == ']' => query.push(character),
                '.' => query.extend(characters.next_if_eq(&'.').map(|_| "..")),
                '*' => query.push_str("[*]"),
                first => {
                    query.extend(['[', '\'', first]);
                    while let Some(next) = characters.next_if(|it| !matches!(it, '.' | '[')) {
                        query.extend(if next == '\\' { characters.next() } else { Some(next) });
                    }
                    query.push_str("']");
                }
            }
        }
        match Value::Null.query(&query) {
            Ok(_) => Ok(Self(query)),
            Err(_) => Err(format!(
                "`{text}` is not a JSONPath expression; a valid example is .items[*].metadata.name"
            )),
        }
    }

    fn find<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        value.query(&self.0).unwrap_or_default()
    }

    /// Joins all values that match this query with `separator`. Strings are not quoted.
    pub(super) fn format(&self, value: &Value, separator: &str) -> String {
        let format = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
        self.find(value).into_iter().map(format).collect::<Vec<_>>().join(separator)
    }
}

/// A kubectl JSONPath template, such as `{range .items[*]}{.name}{"\n"}{end}`.
#[derive(Debug, PartialEq, Eq)]
pub struct Template(Vec<TemplatePart>);

#[derive(Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    Value(Query),
    Range(Query, Template),
}

impl Template {
    pub(super) fn parse(mut text: &str) -> Result<Self, String> {
        if text.len() > MAX_TEMPLATE_LEN {
            return Err(format!("the template is longer than {MAX_TEMPLATE_LEN} bytes"));
        }
        Self::parse_block(&mut text, false)
    }

    fn parse_block(text: &mut &str, in_range: bool) -> Result<Self, String> {
        let mut parts = Vec::new();
        while let Some((literal, rest)) = text.split_once('{') {
            parts.push(TemplatePart::Text(literal.to_owned()));
            let (action, rest) = rest.split_once('}').ok_or("`{` has no matching `}`")?;
            *text = rest;
            parts.push(match action.trim() {
                "end" if in_range => return Ok(Self(parts)),
                "end" => return Err("`{end}` has no matching `{range}`".to_owned()),
                quoted if quoted.starts_with(['"', '\'']) => {
                    let json = format!("\"{}\"", quoted.trim_matches(['"', '\'']));
                    TemplatePart::Text(
                        serde_json::from_str(&json)
                            .map_err(|_| format!("{quoted} is not a valid string literal"))?,
                    )
                }
                action => match action.strip_prefix("range ") {
                    Some(query) => {
                        TemplatePart::Range(Query::parse(query)?, Self::parse_block(text, true)?)
                    }
                    None => TemplatePart::Value(Query::parse(action)?),
                },
            });
        }
        parts.push(TemplatePart::Text(std::mem::take(text).to_owned()));
        Ok(Self(parts))
    }

    pub(super) fn render(&self, value: &Value) -> String {
        let render = |part: &TemplatePart| match part {
            TemplatePart::Text(text) => text.clone(),
            TemplatePart::Value(query) => query.format(value, " "),
            TemplatePart::Range(query, body) => {
                query.find(value).into_iter().map(|item| body.render(item)).collect()
            }
        };
        self.0.iter().map(render).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_follow_kubectl() {
        let list = serde_json::json!({"items": [{"name": "a", "id": 1, "labels": {"x.io/team-1": "t"}}, {"name": "b", "id": 2}]});
        for (template, expected) in [
            ("{.items[*].name}", "a b"),
            ("ids: {..id}{.missing}!", "ids: 1 2!"),
            (r#"{.items[?(@.name=="b")].id}"#, "2"),
            (r"{.items[0].labels.x\.io/team-1}", "t"),
            (r#"{range .items[*]}{.name}={.id}{"\n"}{end}."#, "a=1\nb=2\n."),
        ] {
            assert_eq!(Template::parse(template).expect(template).render(&list), expected);
        }
        for invalid in ["{.name", "{.items[}", "{end}"] {
            assert!(Template::parse(invalid).is_err(), "{invalid}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_template_does_not_panic(text in r#"([{}.\[\]*\\"'a0é]|\{range |\{end\}){0,20}"#) {
            let _ = Template::parse(&text).map(|it| it.render(&serde_json::json!({"a": [1]})));
        }
    }
}
