//! Renders command output as a table, JSON, YAML or a list of names.

use std::io::Write as _;

use clap::ValueEnum as _;
use clap::builder::{PossibleValue, TypedValueParser};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Serialize;
use serde_json::Value;
use tabwriter::TabWriter;

use super::json_path::{Query, Template};

/// Output format selected with `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// A table
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// JSON
    Json,
    /// YAML
    Yaml,
    /// Names only; for list commands
    Name,
    /// A Graphviz graph; for `edges`
    Dot,
    /// A Mermaid graph; for `edges`
    Mermaid,
    /// The path of a report.
    #[value(skip)]
    File(&'static str),
    #[value(skip)]
    JsonPath(&'static Template),
    /// A table with user-defined columns, as pairs of heading and JSONPath query.
    #[value(skip)]
    CustomColumns(&'static [(String, Query)]),
}

/// Parser for the `-o` flag. Accepts plain format names, `jsonpath=...` and `custom-columns=...`.
#[derive(Clone)]
pub(crate) struct OutputFormatParser;

impl TypedValueParser for OutputFormatParser {
    type Value = OutputFormat;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&clap::Arg>,
        value: &std::ffi::OsStr,
    ) -> Result<OutputFormat, clap::Error> {
        parse_output_format.parse_ref(command, argument, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(
            OutputFormat::value_variants().iter().filter_map(OutputFormat::to_possible_value),
        ))
    }
}

/// Parses the value of `-o`. Leaks the memory of JSONPath templates, because they are needed until
/// the process exits.
fn parse_output_format(text: &str) -> Result<OutputFormat, String> {
    const FORMATS: &str = "must be table, wide, json, yaml, name, jsonpath=TEMPLATE or custom-columns=HEADING:JSONPATH,...; `edges` also takes dot and mermaid, and `report` FILE.html and FILE.json";
    let parse_column = |column: &str| {
        let (heading, query) =
            column.split_once(':').ok_or("each column must be HEADING:JSONPATH")?;
        Ok((heading.to_owned(), Query::parse(query.trim_matches(['{', '}']))?))
    };
    match text.split_once('=') {
        Some(("jsonpath", template)) => {
            Ok(OutputFormat::JsonPath(Box::leak(Box::new(Template::parse(template)?))))
        }
        Some(("custom-columns", columns)) => {
            let columns =
                columns.split(',').map(parse_column).collect::<Result<Vec<_>, String>>()?;
            Ok(OutputFormat::CustomColumns(columns.leak()))
        }
        _ if [".html", ".htm", ".json"].iter().any(|it| text.to_lowercase().ends_with(it)) => {
            Ok(OutputFormat::File(text.to_owned().leak()))
        }
        _ => OutputFormat::from_str(text, true).map_err(|_| FORMATS.to_owned()),
    }
}

impl OutputFormat {
    pub const fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Returns whether the format is JSON, YAML, JSONPath or custom columns. These formats have
    /// access to all fields of an object.
    pub const fn is_structured(self) -> bool {
        !matches!(self, Self::Table | Self::Wide | Self::Name)
    }
}

/// Renders `value` as JSON, YAML, a JSONPath template or custom columns. Falls back to YAML if
/// `output` is `table`, `wide` or `name`.
pub fn render_structured(output: OutputFormat, value: &impl Serialize) -> String {
    // Wrap an array in an object, so that JSONPath queries can use `.items` as in kubectl.
    let as_object = || match serde_json::to_value(value).unwrap_or_default() {
        Value::Array(items) => serde_json::json!({ "items": items }),
        object => object,
    };
    match output {
        OutputFormat::JsonPath(template) => template.render(&as_object()),
        OutputFormat::CustomColumns(columns) => {
            let object = as_object();
            let rows =
                object["items"].as_array().map_or(std::slice::from_ref(&object), Vec::as_slice);
            let cell = |row, query: &Query| match query.format(row, ",").as_str() {
                "" => "<none>".to_owned(),
                text => crds::text::to_single_line(text),
            };
            let rows =
                rows.iter().map(|row| columns.iter().map(|(_, query)| cell(row, query)).collect());
            let headings = columns.iter().map(|(heading, _)| heading.clone()).collect();
            align_columns(std::iter::once(headings).chain(rows))
        }
        OutputFormat::Json => format!("{:#}\n", serde_json::to_value(value).unwrap_or_default()),
        _ => serde_saphyr::to_string(value).unwrap_or_default(),
    }
}

/// A column of a table.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    pub heading: &'static str,
    /// JSON pointer to the column's value within a row.
    pub pointer: &'static str,
    /// Whether the column appears only with `-o wide`.
    pub wide: bool,
}

impl Column {
    /// Creates a column that is always shown.
    pub const fn new(heading: &'static str, pointer: &'static str) -> Self {
        Self { heading, pointer, wide: false }
    }

    /// Creates a column that is shown only with `-o wide`.
    pub const fn new_wide_only(heading: &'static str, pointer: &'static str) -> Self {
        Self { heading, pointer, wide: true }
    }
}

/// Prepends a `NAMESPACE` column if there is none, because names are ambiguous across namespaces.
pub fn with_namespace_column(columns: &[Column]) -> Vec<Column> {
    const NAMESPACE_COLUMN: Column = Column::new("NAMESPACE", "/namespace");
    let present = columns.iter().any(|column| column.heading == NAMESPACE_COLUMN.heading);
    let first = (!present).then_some(NAMESPACE_COLUMN);
    first.into_iter().chain(columns.iter().copied()).collect()
}

/// Renders `objects` in the given format. JSON and YAML ignore `columns` and include every field.
pub fn render(output: OutputFormat, objects: &[Value], columns: &[Column]) -> String {
    match output {
        OutputFormat::Name => objects.iter().filter_map(format_name_line).collect(),
        OutputFormat::Table | OutputFormat::Wide => {
            let shown: Vec<&Column> = columns
                .iter()
                .filter(|column| !column.wide || output == OutputFormat::Wide)
                .collect();
            let headings = shown.iter().map(|it| it.heading.to_owned()).collect();
            let cells = |object| shown.iter().map(|it| format_cell(object, it.pointer)).collect();
            align_columns(std::iter::once(headings).chain(objects.iter().map(cells)))
        }
        _ => render_structured(output, &objects),
    }
}

/// Formats a row for `-o name` output. A Kubernetes object becomes `KIND.GROUP/NAME`. Other rows
/// show their name, identity or SPI.
fn format_name_line(object: &Value) -> Option<String> {
    if let (Some(kind), Some(version)) = (object["kind"].as_str(), object["apiVersion"].as_str()) {
        let group = version.split_once('/').map(|(group, _)| group);
        let group = group.map(|group| format!(".{group}")).unwrap_or_default();
        let name = object["metadata"]["name"].as_str()?;
        return Some(format!("{}{group}/{name}\n", kind.to_lowercase()));
    }
    let name = ["name", "identity", "spi"].iter();
    let name = name.map(|key| &object[*key]).find(|it| !it.is_null())?;
    Some(format!("{}\n", format_cell(name, "")))
}

/// Formats a table cell. Empty values become `-`, and lists are joined with commas.
pub(crate) fn format_cell(object: &Value, pointer: &str) -> String {
    match object.pointer(pointer) {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) if text.is_empty() => "-".to_owned(),
        // Collapse whitespace, because tabs and newlines would break the table layout.
        Some(Value::String(text)) => text.split_whitespace().collect::<Vec<_>>().join(" "),
        Some(Value::Array(items)) if items.is_empty() => "-".to_owned(),
        Some(Value::Array(items)) => {
            items.iter().map(|it| format_cell(it, "")).collect::<Vec<_>>().join(",")
        }
        Some(Value::Object(fields)) if fields.is_empty() => "-".to_owned(),
        Some(Value::Object(fields)) => {
            let pairs = fields
                .iter()
                .map(|(key, it)| format!("{}={}", key.escape_debug(), format_cell(it, "")));
            pairs.collect::<Vec<_>>().join(",")
        }
        Some(other) => other.to_string(),
    }
}

/// Formats rows as text with aligned columns.
pub fn align_columns(rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let text: String = rows.into_iter().map(|row| row.join("\t") + "\n").collect();
    let mut writer = TabWriter::new(Vec::new()).padding(2);
    // Ignore the result, because writing to a `Vec` cannot fail.
    let _ = writer.write_all(text.as_bytes());
    String::from_utf8(writer.into_inner().unwrap_or_default()).unwrap_or_default()
}

/// Formats a heading followed by indented, aligned name-value lines.
pub fn render_section(heading: &str, lines: &[(&str, String)]) -> String {
    let row = |(name, value): &(&str, String)| vec![format!("  {name}"), value.clone()];
    format!("{heading}\n{}", align_columns(lines.iter().map(row)))
}

/// Formats a JSON value for display: strings without quotes, and null as `-`.
pub fn format_json_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats `value` as a table's cell would.
pub fn format_value(value: &impl serde::Serialize) -> String {
    format_json_value(&serde_json::json!(value))
}

/// Formats the time elapsed since `time` with [`format_duration`].
pub fn format_age(time: &Time) -> String {
    let then = u64::try_from(time.0.as_second()).unwrap_or(0);
    format_duration(runtime::clock::since_epoch().as_secs().saturating_sub(then) * 1000)
}

/// Formats a duration using its two largest units, such as `2h5m` or `3d4h`.
pub fn format_duration(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{}s", seconds % 60),
        (0, _, _) => format!("{hours}h{}m", minutes % 60),
        _ => format!("{days}d{}h", hours % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const COLUMNS: &[Column] =
        &[Column::new("NAME", "/name"), Column::new_wide_only("NUMBERS", "/numbers")];

    #[test]
    fn a_wide_table_has_more_columns_and_an_absent_value_is_a_dash() {
        let objects = [json!({"name": "a", "numbers": [1, 2]}), json!({"name": "bb"})];
        assert_eq!(render(OutputFormat::Table, &objects, COLUMNS), "NAME\na\nbb\n");
        assert_eq!(
            render(OutputFormat::Wide, &objects, COLUMNS),
            "NAME  NUMBERS\na     1,2\nbb    -\n"
        );
    }

    #[test]
    fn namespace_column_is_added_once() {
        let objects = [json!({"name": "a", "namespace": "wan"})];
        let columns = with_namespace_column(COLUMNS);
        let table = "NAMESPACE  NAME\nwan        a\n";
        assert_eq!(render(OutputFormat::Table, &objects, &columns), table);
        assert_eq!(with_namespace_column(&columns).len(), columns.len());
    }

    #[test]
    fn newlines_and_tabs_stay_in_one_cell() {
        let objects = [json!({"name": "a\tb\nc"})];
        assert_eq!(render(OutputFormat::Table, &objects, COLUMNS), "NAME\na b c\n");
    }

    #[test]
    fn json_includes_all_fields() {
        let objects = [json!({"name": "a", "more": true})];
        let text = render(OutputFormat::Json, &objects, COLUMNS);
        let read: Vec<Value> = serde_json::from_str(&text).expect("JSON");
        assert_eq!(read, objects);
    }

    #[test]
    fn name_output_matches_kubectl() {
        let objects = [
            json!({"apiVersion": "getvpn.dev/v1alpha1", "kind": "GetVpnGroup", "metadata": {"name": "wan"}}),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web-0"}}),
            json!({"identity": "FQDN:edge"}),
            json!({"error": "no answer"}),
        ];
        let names = "getvpngroup.getvpn.dev/wan\npod/web-0\nFQDN:edge\n";
        assert_eq!(render(OutputFormat::Name, &objects, COLUMNS), names);
    }

    #[test]
    fn durations_use_two_largest_units() {
        for (milliseconds, text) in
            [(999, "0s"), (61_000, "1m1s"), (7_500_000, "2h5m"), (273_600_000, "3d4h")]
        {
            assert_eq!(format_duration(milliseconds), text);
        }
    }
}
