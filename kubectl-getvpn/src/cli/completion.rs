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
pub const PROGRAM: &str = "#!/bin/sh\n# kubectl runs this to complete `kubectl getvpn`.\nexec kubectl-getvpn completion kubectl -- \"$@\"\n";

/// Cobra `ShellCompDirective` values that enable or disable the shell's file name completion.
const FILES: u8 = 0;
const NO_FILES: u8 = 4;

/// The tool that completions are generated for.
#[derive(Clone, Copy, Debug)]
pub enum Completer {
    /// kubectl, which completes `kubectl getvpn`.
    Kubectl,
    /// A shell, which completes `kubectl-getvpn`.
    Shell(Shell),
}

impl ValueEnum for Completer {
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
pub enum Objects {
    Groups,
    GroupMembers,
    /// Pods with a sidecar.
    Pods,
    /// Groups, and pods of key servers and members.
    GroupsAndPods,
    Namespaces,
}

/// Completion candidates for the last word of a command line.
#[derive(Debug)]
pub struct Candidates {
    /// One output line per statically known candidate.
    lines: Vec<String>,
    /// The part of the word typed so far.
    begun: String,
    /// Whether the shell should also complete file names.
    files: bool,
    /// The kind of object whose names must be fetched from the cluster, if any.
    pub objects: Option<Objects>,
    /// Long names and values of the preceding options, used to select the cluster.
    pub options: Vec<(String, String)>,
}

impl Candidates {
    /// Formats the candidates for kubectl, adding the `names` fetched from the cluster.
    pub fn text(mut self, names: Vec<String>) -> String {
        self.lines.extend(names);
        self.lines.retain(|line| line.starts_with(&self.begun));
        let directive = if self.files { FILES } else { NO_FILES };
        self.lines.push(format!(":{directive}"));
        self.lines.join("\n") + "\n"
    }
}

/// Returns the kind of cluster object that `argument` names, if any.
fn objects(command: &Command, argument: &Arg) -> Option<Objects> {
    match (argument.get_id().as_str(), command.get_name()) {
        ("group", _) => Some(Objects::Groups),
        ("pod", _) => Some(Objects::Pods),
        ("name", "logs") => Some(Objects::GroupsAndPods),
        ("name", "config" | "certificate") => Some(Objects::GroupMembers),
        ("namespace" | "operator_namespace", _) => Some(Objects::Namespaces),
        _ => None,
    }
}

/// Returns the completion candidates for the last of `words`.
pub fn candidates(mut program: Command, words: &[String]) -> Candidates {
    // Building propagates the global options to every subcommand.
    program.build();
    let (last, before) = words.split_last().unzip();
    let last = last.map_or("", String::as_str);
    let mut command = &program;
    let mut place = 0;
    // The option whose value comes next.
    let mut open: Option<&Arg> = None;
    let mut options = Vec::new();
    let mut in_lab = false;
    for word in before.unwrap_or_default() {
        let (option_name, inline) = word.split_once('=').unzip();
        if let Some(option) = open.take() {
            options.extend(option.get_long().map(|it| (it.to_owned(), word.clone())));
        } else if word.starts_with('-') {
            let named = option(command, option_name.unwrap_or(word));
            match inline.zip(named.and_then(Arg::get_long)) {
                Some((value, long)) => options.push((long.to_owned(), value.to_owned())),
                None => open = named,
            }
        } else if let Some(next) = command.find_subcommand(word) {
            in_lab |= next.get_name() == "lab";
            command = next;
            place = 0;
        } else {
            place += 1;
        }
    }
    let mut lines: Vec<String> = Vec::new();
    let (argument, begun) = match last.split_once('=') {
        _ if open.is_some() => (open, last),
        // Complete only the value; the shell restores the `--option=` prefix.
        Some((name, value)) if name.starts_with('-') => (option(command, name), value),
        _ if last.starts_with('-') => {
            for option in command.get_arguments().filter(|it| !it.is_hide_set()) {
                if let Some(long) = option.get_long() {
                    lines.push(line(&format!("--{long}"), option.get_help()));
                }
            }
            (None, last)
        }
        _ => {
            let commands = command.get_subcommands().filter(|it| !it.is_hide_set());
            lines.extend(commands.map(|it| line(it.get_name(), it.get_about())));
            (positional(command, place), last)
        }
    };
    if let Some(argument) = argument {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|it| !it.is_hide_set());
        lines.extend(values.map(|it| line(it.get_name(), it.get_help())));
    }
    Candidates {
        lines,
        begun: begun.to_owned(),
        files: argument.is_some_and(|it| it.get_value_hint() == ValueHint::AnyPath),
        // Lab commands do not refer to cluster objects.
        objects: argument
            .and_then(|it| objects(command, it))
            .filter(|_| !in_lab),
        options,
    }
}

fn line(candidate: &str, help: Option<&StyledStr>) -> String {
    match help {
        Some(help) => format!("{candidate}\t{}", help.to_string().replace('\n', " ")),
        None => candidate.to_owned(),
    }
}

/// Returns the option called `name`, if it takes a value.
fn option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_opts().find(|option| {
        let long = option.get_long().map(|long| format!("--{long}"));
        let short = option.get_short().map(|short| format!("-{short}"));
        [long, short].iter().flatten().any(|own| own == name)
    })
}

/// Returns the positional argument at `position`. A trailing variadic argument matches all
/// remaining positions.
fn positional(command: &Command, place: usize) -> Option<&Arg> {
    let mut arguments = command.get_positionals().enumerate();
    arguments
        .find(|(index, it)| *index == place || matches!(it.get_action(), ArgAction::Append))
        .map(|(_, argument)| argument)
}
