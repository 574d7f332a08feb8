//! Extracts the commands of the manual's pages, so that tests can run them.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::program::bin_dir;

/// Returns the fenced `language` code blocks, each with the number of its first line.
pub fn code_blocks(text: &str, language: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut open: Option<(String, usize, String)> = None;
    for (index, line) in text.lines().enumerate() {
        let fence = line.trim_start().strip_prefix("```");
        match (&mut open, fence) {
            (None, Some(name)) => open = Some((name.trim().to_owned(), index + 2, String::new())),
            (Some(_), Some(_)) => {
                if let Some((name, first_line, body)) = open.take()
                    && name == language
                {
                    found.push((first_line, body));
                }
            }
            (Some((_, _, body)), None) => {
                body.push_str(line);
                body.push('\n');
            }
            (None, None) => {}
        }
    }
    found
}

/// Returns the code blocks in `language` from the heading `first` up to the heading `next`. An
/// empty `next` means the end of the page.
pub fn section(page: &str, first: &str, next: &str, language: &str) -> String {
    let find = |heading| {
        page.find(&format!("# {heading}\n")).unwrap_or_else(|| panic!("no heading `{heading}`"))
    };
    let end = if next.is_empty() { page.len() } else { find(next) };
    let code: String = code_blocks(&page[find(first)..end], language)
        .into_iter()
        .map(|(_, block)| block)
        .collect();
    assert!(!code.is_empty(), "`{first}` has no {language} block");
    code
}

/// Splits `console` blocks into commands and the output that they show.
pub fn commands_with_output(blocks: &str) -> Vec<(String, String)> {
    let mut found = Vec::<(String, String)>::new();
    for line in blocks.lines() {
        match (line.strip_prefix("$ "), found.last_mut()) {
            (Some(command), _) => found.push((command.to_owned(), String::new())),
            (None, Some((_, output))) => *output += &format!("{line}\n"),
            (None, None) => panic!("output without a command: {line}"),
        }
    }
    found
}

/// Compares a command's output with a page, apart from generated names, times and sizes. A line
/// `...` on the page stands for any number of lines.
pub fn matches_shown_output(shown: &str, actual: &str) -> bool {
    fn matches(shown: &[Vec<&str>], actual: &[Vec<&str>]) -> bool {
        match shown.split_first() {
            None => actual.is_empty(),
            Some((line, rest)) if *line == ["..."] => {
                (0..=actual.len()).any(|skipped| matches(rest, &actual[skipped..]))
            }
            Some((line, rest)) => actual.first() == Some(line) && matches(rest, &actual[1..]),
        }
    }
    matches(&stable_words(shown), &stable_words(actual))
}

fn stable_words(text: &str) -> Vec<Vec<&str>> {
    let mut lines = Vec::new();
    for line in text.lines().filter(|it| !it.trim().is_empty()) {
        let mut words = Vec::new();
        for word in line.split_whitespace() {
            let bare = word.trim_end_matches([',', '.', ';', ':', ')']);
            if ["s", "min", "B", "kB", "MB", "%"].contains(&bare) {
                words.pop();
            } else if bare.contains(char::is_numeric) && bare.contains(['-', ':', '.']) {
                words.push("*");
            } else {
                words.push(word);
            }
        }
        lines.push(words);
    }
    lines
}

/// Runs `script` until a command fails, and returns its output. `bash` is the command that starts
/// Bash. The script runs in an empty directory that has a copy of `examples`, with the built
/// binaries on its `PATH` and the repository in `$REPOSITORY`.
pub fn run_script(bash: &mut Command, script: &str) -> Result<String> {
    let directory = tempfile::tempdir()?;
    let script = format!(
        "PATH=$PROGRAMS:$PATH; cp -r \"$REPOSITORY/examples\" .; exec >output 2>&1; set -x\n{script}"
    );
    let status = bash
        .args(["-ec", &script])
        .current_dir(&directory)
        .env("PROGRAMS", bin_dir(None)?.join(".."))
        .env("REPOSITORY", Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .status()?;
    let output = std::fs::read_to_string(directory.path().join("output"))?;
    println!("{output}");
    ensure!(status.success(), "a command failed with {status}");
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_output_ignores_only_names_times_and_sizes() {
        let shown = "...\nweb-5d9f  4/4  820 B  encrypted\n";
        assert!(matches_shown_output(shown, "one\ntwo\nweb-77c 4/4 1.7 kB encrypted"));
        for other in [
            "web-1 3/4 1 B encrypted",
            "web-1 4/4 1 B plaintext",
            "web-1 4/4 1 B encrypted\nerror",
            "",
        ] {
            assert!(!matches_shown_output(shown, other), "{other}");
        }
    }
}
