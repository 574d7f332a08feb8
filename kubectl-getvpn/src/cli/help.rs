//! Groups the commands by task in the top-level help. clap lists them under one heading.

use clap::{Command, CommandFactory};

use super::Arguments;

#[rustfmt::skip]
const TASKS: [(&str, &[&str]); 7] = [
    ("Encrypt an application", &["preflight", "install", "protect", "opening", "migration", "unprotect", "uninstall"]),
    ("See what is encrypted", &["status", "edges", "report", "exposure", "explain"]),
    ("Troubleshoot", &["diagnose", "connectivity-test", "encrypt-status", "logs", "reregister", "network-policies", "sysdump"]),
    ("List", &["groups", "keyservers", "members", "sa"]),
    ("Manage keys", &["rekey", "evict", "admit", "rsa", "recover"]),
    ("Connect clusters, hosts and routers", &["link", "member", "site", "import"]),
    ("Other commands", &["lab", "completion", "version"]),
];

/// The commands that `-h` lists.
const MAIN_COMMANDS: [&str; 8] =
    ["install", "uninstall", "protect", "unprotect", "status", "edges", "diagnose", "report"];

pub(crate) fn command_with_grouped_help(lists_all: bool) -> Command {
    let command = Arguments::command();
    let heading = *command.get_styles().get_header();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    let tasks = if lists_all { &TASKS[..] } else { &[("Main commands", &MAIN_COMMANDS[..])] };
    for (task, names) in tasks {
        template += &format!("\n{heading}{task}:{heading:#}\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let first_sentence = about.split(". ").next().unwrap_or_default();
            template += &format!("  {name:19}{first_sentence}\n");
        }
    }
    if !lists_all {
        template += "\n`kubectl getvpn --help` lists all commands.\n";
    }
    command.help_template(format!(
        "{template}\n{heading}Global options:{heading:#}\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_belongs_to_one_task() {
        let command = Arguments::command();
        let mut defined: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        let mut listed = TASKS.map(|(_, names)| names).concat();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }
}
