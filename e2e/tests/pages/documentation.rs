//! Checks that the links, pages, resources, commands and metrics in the documentation are valid.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command as Program;

use clap::{Command, CommandFactory};
use e2e::manual::code_blocks;
use e2e_exposition as exposition;

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the repository")
}

/// Returns the path and text of every Markdown file that Git does not ignore.
fn markdown_pages() -> Vec<(PathBuf, String)> {
    let listed = Program::new("git")
        .current_dir(repo_root())
        .args(["ls-files", "--cached", "--others", "--exclude-standard", "*.md"])
        .output()
        .expect("git");
    let listed = String::from_utf8(listed.stdout).expect("names");
    let pages: Vec<_> = listed
        .lines()
        .map(|name| repo_root().join(name))
        .filter(|path| path.is_file())
        .map(|path| {
            let text = fs::read_to_string(&path).expect("readable");
            (path, text)
        })
        .collect();
    assert!(pages.len() > 30, "{} pages", pages.len());
    pages
}

/// Formats `path` relative to the repository root.
fn relative_path(path: &Path) -> String {
    path.strip_prefix(repo_root()).unwrap_or(path).display().to_string()
}

/// Returns Markdown text without its code blocks and inline code.
fn strip_code(text: &str) -> String {
    let mut in_code_block = false;
    let mut prose = String::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code_block = !in_code_block;
        } else if !in_code_block {
            prose.push_str(line);
            prose.push('\n');
        }
    }
    // Remove inline code spans too.
    prose.split('`').step_by(2).collect::<Vec<_>>().join("`")
}

fn links(text: &str) -> Vec<String> {
    strip_code(text)
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split_once(')'))
        .map(|(target, _)| target.to_owned())
        .collect()
}

/// Returns the HTML anchors that are generated from a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    text.lines()
        .filter(|line| line.starts_with('#'))
        .map(|line| {
            line.trim_start_matches('#')
                .trim()
                .to_lowercase()
                .chars()
                .filter(|letter| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_'))
                .map(|letter| if letter == ' ' { '-' } else { letter })
                .collect()
        })
        .collect()
}

/// Returns whether `target` exists, and has the heading `anchor` unless that is empty.
fn link_resolves(target: &Path, anchor: &str) -> bool {
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

#[test]
#[ignore = "needs git"]
fn all_relative_links_resolve() {
    let mut broken = Vec::new();
    for (path, text) in markdown_pages() {
        for link in links(&text) {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if file.is_empty() {
                path.clone()
            } else {
                path.parent().expect("a parent directory").join(file)
            };
            if !link_resolves(&target, anchor) {
                broken.push(format!("{}: {link}", relative_path(&path)));
            }
        }
    }
    assert_eq!(broken, Vec::<String>::new());
}

#[test]
#[ignore = "needs git"]
fn pages_that_messages_name_exist() {
    let found = Program::new("git")
        .current_dir(repo_root())
        .args(["grep", "-ohE", r"(guide|how-to|reference|explanation)/[a-z/-]+\.md(#[a-z0-9-]+)?"])
        .args(["--", "*.rs", "charts", "xtask/install"])
        .output()
        .expect("git");
    let found = String::from_utf8(found.stdout).expect("text");
    let links: BTreeSet<&str> = found.lines().collect();
    assert!(links.len() > 30, "{links:?}");
    let is_broken = |link: &&str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        !link_resolves(&repo_root().join("docs").join(file), anchor)
    };
    assert_eq!(links.into_iter().filter(is_broken).collect::<Vec<_>>(), [""; 0]);
}

#[test]
#[ignore = "needs git"]
fn summary_lists_every_book_page() {
    let docs = repo_root().join("docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).expect("the list");
    let listed_pages: BTreeSet<PathBuf> =
        links(&summary).into_iter().map(|link| docs.join(link)).collect();
    for page in &listed_pages {
        assert!(page.is_file(), "{} does not exist", relative_path(page));
    }
    for (path, text) in markdown_pages() {
        // Alerts name the files that only link to a runbook.
        let is_link = path.starts_with(docs.join("how-to/runbooks")) && text.lines().count() == 1;
        let in_book = path.starts_with(&docs) && !path.ends_with("SUMMARY.md") && !is_link;
        assert!(
            !in_book || listed_pages.contains(&path),
            "{} is not in docs/SUMMARY.md",
            relative_path(&path)
        );
    }
}

#[test]
#[ignore = "needs git"]
fn resources_in_pages_are_valid() {
    let mut checked = 0;
    for (path, text) in markdown_pages() {
        for (line, block) in code_blocks(&text, "yaml") {
            if block.contains("apiVersion: getvpn.dev/") {
                let name = format!("{}:{line}", relative_path(&path));
                crds::load(&name, &block).unwrap_or_else(|errors| panic!("{errors}"));
                checked += 1;
            }
        }
    }
    assert!(checked >= 5, "{checked} resources");
}

/// Returns the clap definition of each getvpn binary, with the command prefix that invokes it.
fn cli_definitions() -> Vec<(&'static str, Command)> {
    vec![
        ("kubectl getvpn", kubectl_getvpn::cli::Arguments::command()),
        ("kubectl-getvpn", kubectl_getvpn::cli::Arguments::command()),
        ("gm-sidecar", gm_sidecar::cli::Cli::command()),
        ("keyserver", keyserver::cli::Arguments::command()),
        ("operator", operator::cli::Arguments::command()),
    ]
}

/// Finds the invocations of getvpn binaries in a shell line. Returns the clap definition and
/// arguments of each invocation.
fn find_invocations(line: &str) -> Vec<(Command, Vec<String>)> {
    let mut found = Vec::new();
    let line = line.split(" #").next().unwrap_or_default();
    for part in line.split(['|', '&', ';', '>', '<', '(', ')', '`']) {
        let part = part.trim().trim_start_matches("$ ").trim_end_matches('"');
        for (prefix, command) in cli_definitions() {
            let Some(rest) = part.strip_prefix(prefix) else {
                continue;
            };
            if rest.is_empty() || rest.starts_with(' ') {
                let mut arguments = vec![prefix.to_owned()];
                arguments.extend(rest.split_whitespace().map(str::to_owned));
                found.push((command, arguments));
            }
        }
    }
    found
}

#[test]
#[ignore = "needs git"]
fn commands_in_pages_are_accepted() {
    let mut checked = 0;
    for (path, text) in markdown_pages() {
        let typed = |(line, block): (usize, String)| {
            (line, block.split_inclusive('\n').filter(|it| it.starts_with("$ ")).collect())
        };
        let consoles = code_blocks(&text, "console").into_iter().map(typed);
        for (line, block) in code_blocks(&text, "sh").into_iter().chain(consoles) {
            for (command, arguments) in block.lines().flat_map(find_invocations) {
                checked += 1;
                let command_line = arguments.join(" ");
                let parsed = command.try_get_matches_from(arguments);
                let accepted = match &parsed {
                    Ok(_) => true,
                    Err(error) => !error.use_stderr(),
                };
                assert!(
                    accepted,
                    "{}:{line}: {command_line}: {}",
                    relative_path(&path),
                    parsed.err().map(|error| error.to_string()).unwrap_or_default()
                );
            }
        }
    }
    assert!(checked > 15, "{checked} commands");
}

#[test]
#[ignore = "needs git"]
fn metrics_in_pages_are_exported() {
    let all = [exposition::key_server(), exposition::member(), exposition::operator()];
    let exported: BTreeSet<String> = all
        .into_iter()
        .flat_map(|metrics| metrics.expect("metrics"))
        .flat_map(|(name, metric)| metric.series.into_iter().chain([name]))
        .collect();
    let mut unknown = Vec::new();
    for (path, text) in markdown_pages() {
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        for word in words.filter(|word| word.starts_with("getvpn_")) {
            // Skip nftables table names, which share the `getvpn_` prefix.
            let table = word == "getvpn_" || word.ends_with("_services");
            let package = word["getvpn_".len()..].starts_with(char::is_numeric);
            if !table && !package && !exported.contains(word) {
                unknown.push(format!("{}: {word}", relative_path(&path)));
            }
        }
    }
    assert_eq!(unknown, Vec::<String>::new());
}

/// Names that Cisco GET VPN users search for: CISCO-GDOI-MIB notifications and syslog message
/// mnemonics.
const CISCO_EVENT_NAMES: &[&str] = &[
    "cgmGdoiKeyServerNewRegistration",
    "cgmGdoiKeyServerRegistrationComplete",
    "cgmGdoiKeyServerRekeyPushed",
    "cgmGdoiKeyServerNoRsaKeys",
    "cgmGdoiKeyServerRoleChange",
    "cgmGdoiKeyServerGmDeleted",
    "cgmGdoiKeyServerPeerReachable",
    "cgmGdoiKeyServerPeerUnreachable",
    "cgmGdoiGmRegister",
    "cgmGdoiGmRegistrationComplete",
    "cgmGdoiGmReRegister",
    "cgmGdoiGmRekeyReceived",
    "cgmGdoiGmIncompleteCfg",
    "cgmGdoiGmNoIpSecFlows",
    "cgmGdoiGmRekeyFailure",
    "GM_REGSTER",
    "GM_REGS_COMPL",
    "GDOI_ON_OFF",
    "GDOI_REKEY_SEQ_FAILURE",
    "PSEUDO_TIME_TOO_OLD",
    "TIMEBASED_REPLAY_FAILED",
    "PKT_REPLAY_ERR",
    "COOP_KS_ADD",
    "COOP_KS_REMOVE",
    "COOP_KS_ELECTION",
    "COOP_KS_TRANS_TO_PRI",
    "COOP_KS_REACH",
    "COOP_KS_UNREACH",
    "COOP_KS_UNAUTH",
    "COOP_CONFIG_MISMATCH",
    "KS_FIRST_GM",
    "KS_LAST_GM",
    "KS_SEND_UNICAST_REKEY",
    "KS_SEND_MCAST_REKEY",
    "KS_REKEY_TRANS_2_MULTI",
    "GM_CLEAR_REGISTER",
    "GM_REJECTING_SA_PAYLOAD",
    "GM_ACL_MERGE",
    "GM_ACL_PERMIT",
    "GDOI_ACL_NUM",
    "GM_HASH_FAIL",
    "KS_BAD_ID",
    "UNAUTHORIZED_IDENTITY",
    "UNAUTHORIZED_IPADDR",
    "KS_GM_REVOKED",
    "no SA for matched traffic",
    "GM_RE_REGISTER",
    "GM_CONV_SA_DUPLEX",
    "UNEXPECTED_SIGKEY",
    "UNREGISTERED_INTERFACE",
];

#[test]
fn messages_page_lists_every_message_code_and_cisco_event() {
    let page = repo_root().join("docs/reference/messages.md");
    let page = fs::read_to_string(page).expect("the page of events");
    for messages in
        [keyserver::messages::ALL, gm_sidecar_member::messages::ALL, operator::messages::ALL]
    {
        let codes: BTreeSet<&str> = messages.iter().map(|message| message.code).collect();
        assert_eq!(codes.len(), messages.len(), "two messages share a code");
        for message in messages {
            let row = format!("| `{}` | {:?} |", message.code, message.severity);
            assert!(page.contains(&row), "no table row starts with `{row}`");
        }
    }
    for name in CISCO_EVENT_NAMES {
        assert!(page.contains(name), "messages.md does not mention {name}");
    }
}

#[test]
fn messages_reference_only_existing_events_and_conditions() {
    use operator_core::key_server::status as group;
    use operator_core::member_status as member;
    use operator_core::objects::conditions;
    use operator_core::resources::association;
    let mut known = BTreeSet::from([
        association::CONDITION_ACCEPTED,
        conditions::CONDITION_MIGRATED,
        conditions::CONDITION_PAUSED,
        conditions::CONDITION_STALLED,
        group::CONDITION_KEYS_CURRENT,
        group::CONDITION_KEY_SERVERS_AVAILABLE,
        group::CONDITION_POLICY_ACCEPTED,
        group::CONDITION_SIGNING_KEY_READY,
        group::REASON_KEY_SERVER_MISMATCH,
        member::CONDITION_INJECTION_ALLOWED,
        member::CONDITION_POLICY_IN_SYNC,
        member::CONDITION_REGISTERED,
        operator_core::resources::deletion::CONDITION_LEAVING,
    ]);
    known.extend(operator::messages::ALL.iter().map(|event| event.code));
    let all = keyserver::messages::ALL
        .iter()
        .chain(gm_sidecar_member::messages::ALL)
        .chain(operator::messages::ALL);
    for message in all {
        for word in message.kubernetes.split('`').skip(1).step_by(2) {
            // Skip status fields, which are written as paths that start with `status.`.
            assert!(
                word.starts_with("status.") || known.contains(word),
                "{}: {word}",
                message.code
            );
        }
    }
}
