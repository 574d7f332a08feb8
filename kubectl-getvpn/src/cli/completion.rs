//! Shell completion for `kubectl getvpn`.
//!
//! To complete a plugin's arguments, kubectl runs `kubectl_complete-getvpn` with the words after
//! `getvpn`. The last word is incomplete or empty. kubectl expects output in Cobra's format: one
//! line per candidate, with a tab before the description, and a final line with a numeric shell
//! directive.

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, ArgAction, Command, ValueEnum, ValueHint};
use clap_complete::Shell;

/// Contents of the `kubectl_complete-getvpn` script.
pub const KUBECTL_COMPLETION_SCRIPT: &str = "#!/bin/sh\n# kubectl runs this to complete `kubectl getvpn`.\nexec kubectl-getvpn completion kubectl -- \"$@\"\n";

/// Cobra `ShellCompDirective` values that enable or disable the shell's file name completion.
const SHELL_DIRECTIVE_DEFAULT: u8 = 0;
const SHELL_DIRECTIVE_NO_FILE_COMPLETION: u8 = 4;

/// The tool that completions are generated for.
#[derive(Clone, Copy, Debug)]
pub enum CompletionTarget {
    /// kubectl's tab completion for the `kubectl getvpn` plugin.
    Kubectl,
    /// A shell's tab completion for the `kubectl-getvpn` executable.
    Shell(Shell),
}

impl ValueEnum for CompletionTarget {
    fn value_variants<'a>() -> &'a [Self] {
        &[
            Self::Kubectl,
            Self::Shell(Shell::Bash),
            Self::Shell(Shell::Elvish),
            Self::Shell(Shell::Fish),
            Self::Shell(Shell::PowerShell),
            Self::Shell(Shell::Zsh),
        ]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Self::Kubectl => Some(PossibleValue::new("kubectl")),
            Self::Shell(shell) => shell.to_possible_value(),
        }
    }
}

/// The kind of cluster object whose names can complete an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    Groups,
    GroupMembers,
    /// Pods with a sidecar.
    Pods,
    /// Groups, key server pods and member pods.
    GroupsAndPods,
    Namespaces,
}

/// Completion candidates for the last word of a command line.
#[derive(Debug)]
pub struct CompletionCandidates {
    /// Completions that are known without querying the cluster, one per output line.
    lines: Vec<String>,
    /// The incomplete word that the user is typing.
    prefix: String,
    /// Whether the shell should also complete file names.
    complete_files: bool,
    /// The kind of object whose names must be fetched from the cluster, if any.
    pub object_kind: Option<ObjectKind>,
    /// Command-line options typed so far, as (long name, value) pairs. These options select the
    /// cluster to query.
    pub options: Vec<(String, String)>,
}

impl CompletionCandidates {
    /// Formats the completions for kubectl. `names` holds additional completions that were fetched
    /// from the cluster.
    pub fn render(mut self, names: Vec<String>) -> String {
        self.lines.extend(names);
        self.lines.retain(|line| line.starts_with(&self.prefix));
        let directive = if self.complete_files {
            SHELL_DIRECTIVE_DEFAULT
        } else {
            SHELL_DIRECTIVE_NO_FILE_COMPLETION
        };
        self.lines.push(format!(":{directive}"));
        self.lines.join("\n") + "\n"
    }
}

/// Returns the kind of cluster object that `argument` names, if any.
fn object_kind_for_argument(command: &Command, argument: &Arg) -> Option<ObjectKind> {
    match (argument.get_id().as_str(), command.get_name()) {
        ("group", _) => Some(ObjectKind::Groups),
        ("pod", _) => Some(ObjectKind::Pods),
        ("name", "logs") => Some(ObjectKind::GroupsAndPods),
        ("name", "config" | "certificate") => Some(ObjectKind::GroupMembers),
        ("namespace" | "operator_namespace", _) => Some(ObjectKind::Namespaces),
        _ => None,
    }
}

/// Returns the completion candidates for the last of `words`.
pub fn find_candidates(mut root: Command, words: &[String]) -> CompletionCandidates {
    // Build the clap command so that every subcommand inherits the global options.
    root.build();
    let (last, before) = words.split_last().unzip();
    let last = last.map_or("", String::as_str);
    let mut command = &root;
    let mut position = 0;
    // Track the option that is still waiting for its value.
    let mut pending_option: Option<&Arg> = None;
    let mut options = Vec::new();
    let mut in_lab = false;
    for word in before.unwrap_or_default() {
        let (option_name, inline_value) = word.split_once('=').unzip();
        if let Some(option) = pending_option.take() {
            options.extend(option.get_long().map(|it| (it.to_owned(), word.clone())));
        } else if word.starts_with('-') {
            let matched = find_option(command, option_name.unwrap_or(word));
            match inline_value.zip(matched.and_then(Arg::get_long)) {
                Some((value, long)) => options.push((long.to_owned(), value.to_owned())),
                None => pending_option = matched,
            }
        } else if let Some(next) = command.find_subcommand(word) {
            in_lab |= next.get_name() == "lab";
            command = next;
            position = 0;
        } else {
            position += 1;
        }
    }
    let mut lines: Vec<String> = Vec::new();
    let (argument, prefix) = match last.split_once('=') {
        _ if pending_option.is_some() => (pending_option, last),
        // For `--option=value`, complete only the value. The shell adds the `--option=` prefix
        // back.
        Some((name, value)) if name.starts_with('-') => (find_option(command, name), value),
        _ if last.starts_with('-') => {
            for option in command.get_arguments().filter(|it| !it.is_hide_set()) {
                if let Some(long) = option.get_long() {
                    lines.push(format_candidate(&format!("--{long}"), option.get_help()));
                }
            }
            (None, last)
        }
        _ => {
            let commands = command.get_subcommands().filter(|it| !it.is_hide_set());
            lines.extend(commands.map(|it| format_candidate(it.get_name(), it.get_about())));
            (find_positional(command, position), last)
        }
    };
    if let Some(argument) = argument {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|it| !it.is_hide_set());
        lines.extend(values.map(|it| format_candidate(it.get_name(), it.get_help())));
    }
    CompletionCandidates {
        lines,
        prefix: prefix.to_owned(),
        complete_files: argument.is_some_and(|it| it.get_value_hint() == ValueHint::AnyPath),
        // Do not offer cluster objects for `lab` commands, which run without a cluster.
        object_kind: argument
            .and_then(|it| object_kind_for_argument(command, it))
            .filter(|_| !in_lab),
        options,
    }
}

fn format_candidate(candidate: &str, help: Option<&StyledStr>) -> String {
    match help {
        Some(help) => format!("{candidate}\t{}", help.to_string().replace('\n', " ")),
        None => candidate.to_owned(),
    }
}

/// Returns the option called `name`, if it takes a value.
fn find_option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_opts().find(|option| {
        let long = option.get_long().map(|long| format!("--{long}"));
        let short = option.get_short().map(|short| format!("-{short}"));
        [long, short].iter().flatten().any(|flag| flag == name)
    })
}

/// Returns the positional argument at `position`. A trailing variadic argument matches all
/// remaining positions.
fn find_positional(command: &Command, position: usize) -> Option<&Arg> {
    let mut arguments = command.get_positionals().enumerate();
    arguments
        .find(|(index, it)| *index == position || matches!(it.get_action(), ArgAction::Append))
        .map(|(_, argument)| argument)
}
