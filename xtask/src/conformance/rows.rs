//! Reads the numbered GET VPN behaviours and the exceptions for untestable rows.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, bail};

use crate::root;

const ROWS_PATH: &str = "docs/reference/get-vpn.tsv";
const EXCEPTIONS_PATH: &str = "docs/reference/get-vpn-exceptions.tsv";

pub(super) struct Row {
    pub(super) number: u16,
    pub(super) section: String,
    pub(super) item: String,
    pub(super) check: String,
    /// Row numbers referenced by a "See N" check. Their tests also cover this row.
    pub(super) referenced_rows: Vec<u16>,
}

pub(super) fn read() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (expected, cells) in (1..).zip(read_tsv(ROWS_PATH)?) {
        let [number, section, item, check] = match <[String; 4]>::try_from(cells) {
            Ok(cells) => cells,
            Err(other) => bail!("{ROWS_PATH}: four cells expected, found {other:?}"),
        };
        let number = parse_row_number(ROWS_PATH, &number)?;
        if number != expected {
            bail!("{ROWS_PATH}: expected row {expected}, found row {number}");
        }
        rows.push(Row { referenced_rows: parse_references(&check), number, section, item, check });
    }
    Ok(rows)
}

/// Reads the reason why each excepted row has no test, keyed by row number.
pub(super) fn read_exceptions() -> Result<BTreeMap<u16, String>> {
    let exception = |cells: Vec<String>| match cells.as_slice() {
        [number, reason] if !reason.is_empty() => {
            Ok((parse_row_number(EXCEPTIONS_PATH, number)?, reason.clone()))
        }
        other => bail!("{EXCEPTIONS_PATH}: a number and a reason expected, found {other:?}"),
    };
    read_tsv(EXCEPTIONS_PATH)?.into_iter().map(exception).collect()
}

fn parse_row_number(path: &str, number: &str) -> Result<u16> {
    number.parse().with_context(|| format!("{path}: invalid row number {number}"))
}

fn read_tsv(path: &str) -> Result<Vec<Vec<String>>> {
    let text =
        fs::read_to_string(root().join(path)).with_context(|| format!("cannot read {path}"))?;
    Ok(text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| line.split('\t').map(str::to_owned).collect())
        .collect())
}

/// Parses the row numbers from a check such as `See 38, 59, 71.`
fn parse_references(check: &str) -> Vec<u16> {
    check
        .strip_prefix("See ")
        .and_then(|numbers| super::markers::parse_row_numbers(numbers.trim_end_matches('.')))
        .unwrap_or_default()
}

/// Formats sorted numbers as ranges, such as `1, 3-5` for 1, 3, 4, 5.
pub(super) fn format_ranges(numbers: &[u16]) -> String {
    let mut spans: Vec<(u16, u16)> = Vec::new();
    for &number in numbers {
        match spans.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(number) => *last = number,
            _ => spans.push((number, number)),
        }
    }
    let words =
        spans.iter().map(
            |(first, last)| {
                if first == last { first.to_string() } else { format!("{first}-{last}") }
            },
        );
    words.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_consecutive_numbers_as_range() {
        assert_eq!(format_ranges(&[1, 3, 4, 5, 9]), "1, 3-5, 9");
    }

    #[test]
    fn parses_see_references() {
        assert_eq!(parse_references("See 38, 59, 71."), [38, 59, 71]);
        assert_eq!(parse_references("See 104 to 106."), [104, 105, 106]);
        assert!(parse_references("Given 3 joins, when 2 see 1").is_empty());
    }
}
