//! The page, from rows, tests and reasons.

use super::Survey;

const HEAD: &str = "# What a GET VPN does, and what shows it here

Every behaviour has a number and a check; the tests named in its row assert that check. Written by
`cargo xtask conformance` from the tests themselves: a test says which rows it shows in a comment right above it.

";

pub(super) fn render(survey: &Survey) -> String {
    let mut text = format!("{HEAD}{}.\n", survey.counts());
    let mut section = "";
    for row in &survey.rows {
        if row.section != section {
            section = &row.section;
            text.push_str(&format!(
                "\n## {section}\n\n| No. | Behaviour | Check | Shown by |\n|---|---|---|---|\n"
            ));
        }
        let (number, item, check) = (row.number, &row.item, &row.check);
        let shown_by = evidence(survey, row);
        text.push_str(&format!("| {number} | {item} | {check} | {shown_by} |\n"));
    }
    text
}

fn evidence(survey: &Survey, row: &super::rows::Row) -> String {
    let tests = survey.tests_of(row.number);
    if !tests.is_empty() {
        let names = tests.iter().map(|test| format!("`{}`", test.place()));
        return names.collect::<Vec<_>>().join("; ");
    }
    if let Some(reason) = survey.exceptions.get(&row.number) {
        return reason.clone();
    }
    if survey.shown(row) {
        return format!("rows {}", super::rows::spans(&row.see));
    }
    "open".to_owned()
}
