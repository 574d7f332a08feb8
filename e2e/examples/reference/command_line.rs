//! Generates a reference page for each binary, with its description, subcommands, arguments and
//! environment variables.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory};

/// Returns the page name and clap definition of each binary.
pub(crate) fn binaries() -> Vec<(&'static str, Command)> {
    vec![
        ("gm-sidecar", gm_sidecar::cli::Cli::command()),
        ("keyserver", keyserver::cli::Arguments::command()),
        ("kubectl-getvpn", kubectl_getvpn::cli::Arguments::command()),
        ("operator", operator::cli::Arguments::command()),
    ]
}

/// Renders the reference page of one binary.
pub(crate) fn page(mut command: Command) -> String {
    command.build();
    let mut text = String::from(
        "<!-- Generated from the command line's definition by `cargo xtask generate`. Do not edit. -->\n\n",
    );
    write_command(&mut text, &command, &[], 1);
    text
}

fn write_command(text: &mut String, command: &Command, parents: &[&str], level: usize) {
    let mut path = parents.to_vec();
    path.push(command.get_name());
    let heading = "#".repeat(level.min(4));
    let _ = writeln!(text, "{heading} `{}`\n", path.join(" "));
    if let Some(about) = command.get_long_about().or_else(|| command.get_about()) {
        // clap strips the full stop from the first paragraph, so restore it.
        let about = about.to_string().replacen("\n\n", ". ", 1);
        let _ = writeln!(text, "{}\n", escape_markdown(&about));
    }
    let mut arguments: Vec<&Arg> = command
        .get_arguments()
        .filter(|argument| {
            !argument.is_hide_set() && should_list_argument(command, argument, level)
        })
        .collect();
    arguments.sort_by_key(|argument| (argument.is_positional(), argument.get_id().to_string()));
    if !arguments.is_empty() {
        text.push_str("| Argument | Default | Meaning |\n|---|---|---|\n");
        for argument in arguments {
            write_row(text, argument);
        }
        text.push('\n');
    }
    if let Some(after_help) = command.get_after_help() {
        let _ = writeln!(text, "```text\n{after_help}\n```\n");
    }
    for child in command.get_subcommands() {
        if !child.is_hide_set() && child.get_name() != "help" {
            write_command(text, child, &path, level + 1);
        }
    }
}

/// Returns whether to list `argument` under `command`. Global arguments are listed only at the top
/// level.
fn should_list_argument(command: &Command, argument: &Arg, level: usize) -> bool {
    let id = argument.get_id().as_str();
    let is_global = argument.is_global_set() || matches!(id, "help" | "version");
    !is_global || (level == 1 && !matches!(id, "help" | "version")) && command.get_name() != "help"
}

fn write_row(text: &mut String, argument: &Arg) {
    let short = argument.get_short().map(|short| format!("-{short}"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let mut name = short.into_iter().chain(long).collect::<Vec<_>>().join(", ");
    if argument.is_positional() || argument.get_action().takes_values() {
        let values = argument.get_value_names().unwrap_or_default();
        let values: Vec<String> = values.iter().map(|it| format!("<{it}>")).collect();
        name = format!("{name} {}", values.join(" ")).trim().to_owned();
    }
    let defaults: Vec<String> = argument
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy().into_owned())
        .collect();
    let default = if defaults.is_empty() || !argument.get_action().takes_values() {
        String::new()
    } else {
        format!("`{}`", defaults.join(","))
    };
    let mut meaning =
        argument.get_help().map(|help| escape_markdown(&help.to_string())).unwrap_or_default();
    let choices: Vec<String> = argument
        .get_possible_values()
        .iter()
        .filter(|value| !value.is_hide_set())
        .map(|value| format!("`{}`", value.get_name()))
        .collect();
    if !choices.is_empty() && argument.get_action().takes_values() {
        let _ = write!(meaning, ": {}", choices.join(", "));
    }
    if let Some(variable) = argument.get_env() {
        let _ = write!(meaning, " (or `{}`)", variable.to_string_lossy());
    }
    let _ = writeln!(text, "| `{name}` | {default} | {meaning} |");
}

fn escape_markdown(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;").replace('\n', " ")
}
