//! Reconstructs the IOS running configuration by replaying commands as a router would.
//!
//! Each command applies to the innermost configuration mode that recognises it. Entering a block
//! again extends that block, and `no` removes commands. Indentation is used only to skip blocks
//! that are unrelated to GET VPN.

mod access_list;
mod name;

use super::grammar::{self, ConfigMode};
use super::line::{self, Prompt};
use super::statement::Statement;
use super::text;
use access_list::{is_remark, parse_number_at, strip_sequence_number};
pub(super) use name::canonical_interface_name;
use name::config_block_id;

/// The running configuration being built, and the current configuration mode.
#[derive(Debug, Default)]
struct RunningConfig {
    root: Statement,
    /// Position of the current configuration block in the statement tree, as one child index per
    /// nesting level.
    mode_path: Vec<usize>,
    /// Indentation of the most recent top-level command, even if that command is unrelated to GET
    /// VPN.
    indent: usize,
    /// Whether the parser is inside an IOS configuration block that is unrelated to GET VPN.
    in_unrelated_mode: bool,
}

/// A command that is buffered because the next input line might continue it.
struct PendingCommand {
    line: usize,
    indent: usize,
    words: Vec<String>,
}

pub(super) fn parse_configuration(text: &str) -> Vec<Statement> {
    let mut running = RunningConfig::default();
    let mut pending: Option<PendingCommand> = None;
    let lines = text::split_terminal_lines(text);
    let mut rest = lines.iter().enumerate();
    while let Some((index, full)) = rest.next() {
        let (prompt, unprompted) = line::strip_prompt(full);
        let content = unprompted.trim();
        if line::is_command_error(content) {
            pending = None;
            continue;
        }
        if line::is_comment_or_router_output(content) {
            continue;
        }
        if let Some(end) = line::banner_end_delimiter(content)
            && let Some(length) = rest.clone().position(|(_, line)| line.contains(end))
        {
            rest.nth(length);
            continue;
        }
        let words = line::split_words(content);
        if words.is_empty() {
            continue;
        }
        if prompt == Prompt::None
            && let Some(previous) = &mut pending
            && continues_previous_line(&previous.words, &words)
        {
            line::append_wrapped_line(&mut previous.words, words);
            continue;
        }
        if let Some(previous) = pending.take() {
            running.apply_command(previous.line, previous.indent, previous.words);
        }
        if prompt == Prompt::Exec && !grammar::is_command_start(&words) {
            continue;
        }
        let indent = match prompt {
            Prompt::None => unprompted.chars().take_while(|c| c.is_whitespace()).count(),
            _ => 0,
        };
        pending = Some(PendingCommand { line: index.saturating_add(1), indent, words });
    }
    if let Some(last) = pending {
        running.apply_command(last.line, last.indent, last.words);
    }
    running.root.children
}

/// Returns whether `words` continues the previous line instead of starting a new command.
fn continues_previous_line(previous: &[String], words: &[String]) -> bool {
    let at = match previous.first() {
        Some(first) if first.eq_ignore_ascii_case("access-list") => 2,
        _ => 0,
    };
    let entry = previous.get(at..).unwrap_or_default();
    if ConfigMode::AccessList.match_command(entry).is_some() {
        if is_remark(entry) {
            !grammar::is_command_start(words)
        } else {
            line::is_acl_entry_continuation(words)
        }
    } else {
        grammar::is_incomplete_command(previous) && !grammar::is_command_start(words)
    }
}

impl RunningConfig {
    /// Returns the enclosing configuration block at the given nesting depth. Depth 0 is the global
    /// configuration.
    fn enclosing_block_at_depth(&mut self, depth: usize) -> &mut Statement {
        let mut statement = &mut self.root;
        for index in self.mode_path.iter().take(depth) {
            // Stop descending if `mode_path` has an invalid child index. This should never happen,
            // but the check avoids a panic.
            if *index >= statement.children.len() {
                break;
            }
            statement = &mut statement.children[*index];
        }
        statement
    }

    fn apply_command(&mut self, line: usize, indent: usize, words: Vec<String>) {
        let first = words.first().map(|word| word.to_ascii_lowercase());
        match first.as_deref() {
            Some("ex" | "exi" | "exit" | "quit") => {
                if !std::mem::take(&mut self.in_unrelated_mode) {
                    self.mode_path.pop();
                }
                return;
            }
            Some("end" | "abort" | "\u{1a}" | "^z") => return self.exit_to_global_mode(),
            Some("do") => return,
            _ => {}
        }
        let negated = matches!(first.as_deref(), Some("no" | "default"));
        let bare = words.get(usize::from(negated)..).unwrap_or_default();
        let Some(word) = bare.first() else {
            return;
        };
        let apply = |running: &mut Self, depth: usize, bare: Vec<String>| {
            running.mode_path.truncate(depth);
            if negated {
                running.apply_negated_command(line, first.as_deref() == Some("no"), bare);
            } else {
                running.add_command(line, bare);
            }
        };
        for depth in (1..=self.mode_path.len()).rev() {
            let mode = self.enclosing_block_at_depth(depth).mode;
            let by_number = negated && mode == ConfigMode::AccessList && bare.len() == 1;
            if by_number && word.parse::<u32>().is_ok() {
                return apply(self, depth, bare.to_vec());
            }
            if let Some(matched) = mode.match_command(bare) {
                return apply(self, depth, matched.words);
            }
        }
        let deeper = indent > self.indent;
        // Do not expand abbreviations inside blocks unrelated to GET VPN. For example, `host` in a
        // DHCP pool does not mean `hostname`.
        let exact = self.in_unrelated_mode
            && (deeper || "hostname".starts_with(&word.to_ascii_lowercase()));
        let is_global =
            grammar::is_global_keyword(word, exact) && !(exact && deeper && word == "hostname");
        if let Some(matched) = ConfigMode::Global
            .match_command(bare)
            .filter(|matched| is_global && (matched.complete || negated))
        {
            self.exit_to_global_mode();
            self.indent = indent;
            return apply(self, 0, matched.words);
        }
        // Treat `crypto map NAME` as part of the most recent `interface` block. IOS accepts this
        // form (without a sequence number) only on an interface.
        let mut globals = self.root.children.iter();
        let interface = globals.rposition(|it| it.mode == ConfigMode::Interface);
        if let (Some(index), Some(matched)) = (interface, ConfigMode::Interface.match_command(bare))
            && matched.words.iter().any(|word| word == "map")
            && (matched.complete || negated)
        {
            self.mode_path = vec![index];
            return apply(self, 1, matched.words);
        }
        let outermost = self.enclosing_block_at_depth(1).mode;
        let on_interface = outermost == ConfigMode::Interface;
        if grammar::is_non_getvpn_command(word, on_interface) && !(on_interface && deeper)
            || self.mode_path.is_empty()
        {
            if self.mode_path.is_empty()
                && !self.in_unrelated_mode
                && is_subcommand_outside_its_block(bare)
            {
                self.push_statement(line, words, ConfigMode::Global);
            }
            if !(self.in_unrelated_mode && deeper) {
                self.exit_to_global_mode();
                self.indent = indent;
                self.in_unrelated_mode = true;
            }
            return;
        }
        self.push_statement(line, words, ConfigMode::Global);
    }

    /// Returns to the global configuration mode.
    fn exit_to_global_mode(&mut self) {
        self.mode_path.clear();
        self.in_unrelated_mode = false;
    }

    /// Appends a statement to the current configuration block and returns the statement's index.
    fn push_statement(&mut self, line: usize, words: Vec<String>, mode: ConfigMode) -> usize {
        let depth = self.mode_path.len();
        let children = &mut self.enclosing_block_at_depth(depth).children;
        children.push(Statement { line, words, mode, ..Statement::default() });
        children.len().saturating_sub(1)
    }

    fn add_command(&mut self, line: usize, mut words: Vec<String>) {
        let depth = self.mode_path.len();
        let mode = self.enclosing_block_at_depth(depth).mode;
        let is = |index: usize, keyword: &str| words.get(index).is_some_and(|word| word == keyword);
        if mode == ConfigMode::AccessList {
            return self.insert_acl_entry(line, words);
        }
        if mode == ConfigMode::Global
            && is(0, "access-list")
            && let Some(number) = parse_number_at(&words, 1)
        {
            let kind = if matches!(number, 1..=99 | 1300..=1999) { "standard" } else { "extended" };
            let list = ["ip", "access-list", kind, &number.to_string()].map(str::to_owned);
            self.add_command(line, list.to_vec());
            let entry = words.split_off(2);
            let matched = ConfigMode::AccessList.match_command(&entry);
            self.insert_acl_entry(line, matched.map_or(entry, |matched| matched.words));
            return self.exit_to_global_mode();
        }
        if mode == ConfigMode::Global && is(1, "access-list") && is(2, "resequence") {
            return self.renumber_acl_entries(&words);
        }
        let Some(submode) = mode.submode_entered_by(&words) else {
            self.push_statement(line, words, ConfigMode::Global);
            return;
        };
        let target_key = config_block_id(submode, &words);
        let is_same = |it: &Statement| {
            it.mode == submode && config_block_id(submode, &it.words) == target_key
        };
        let children = &mut self.enclosing_block_at_depth(depth).children;
        let index = match children.iter_mut().enumerate().find(|(_, it)| is_same(it)) {
            Some((index, existing)) => {
                if words.len() >= existing.words.len() {
                    existing.words = words;
                }
                index
            }
            None => self.push_statement(line, words, submode),
        };
        self.mode_path.push(index);
    }

    /// Applies a negated IOS command (`no …` or `default …`) by removing the matching statements
    /// from the current block.
    ///
    /// Also records the `no …` command itself, because it can disable a feature that is on by
    /// default.
    fn apply_negated_command(&mut self, line: usize, no: bool, mut words: Vec<String>) {
        let depth = self.mode_path.len();
        let mode = self.enclosing_block_at_depth(depth).mode;
        if mode == ConfigMode::Global && words.first().is_some_and(|word| word == "access-list") {
            // Ignore the arguments after the ACL number. The command `no access-list NUMBER` always
            // deletes the whole ACL.
            words.truncate(2);
            let name = words.pop();
            self.root
                .children
                .retain(|it| it.mode != ConfigMode::AccessList || it.words.last() != name.as_ref());
            return;
        }
        let number = parse_number_at(&words, 0);
        let submode = mode.submode_entered_by(&words);
        let children = &mut self.enclosing_block_at_depth(depth).children;
        match (mode, number) {
            (ConfigMode::AccessList, Some(number)) => {
                children.retain(|entry| entry.sequence != number)
            }
            (ConfigMode::AccessList, None) => {
                children.retain(|entry| strip_sequence_number(&entry.words) != words)
            }
            _ => children.retain(|it| match submode {
                Some(submode) if it.mode == submode => !config_block_id(submode, &it.words)
                    .starts_with(&config_block_id(submode, &words)),
                _ => !it.words.starts_with(&words),
            }),
        }
        if no
            && !matches!(
                mode,
                ConfigMode::Global | ConfigMode::AccessList | ConfigMode::ObjectGroup
            )
        {
            words.insert(0, "no".to_owned());
            self.push_statement(line, words, ConfigMode::Global);
        }
    }
}

/// Returns whether a GET VPN subcommand appears outside its configuration block. IOS rejects such a
/// command at the top level.
fn is_subcommand_outside_its_block(words: &[String]) -> bool {
    words.len() > 1
        && [
            ConfigMode::Group,
            ConfigMode::ServerLocal,
            ConfigMode::SaIpsec,
            ConfigMode::Redundancy,
            ConfigMode::AccessList,
        ]
        .iter()
        .filter_map(|mode| mode.match_command(words))
        .any(|matched| matched.complete && matched.words.first() == words.first())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_tree(statements: &[Statement]) -> String {
        statements
            .iter()
            .map(|statement| {
                let head = statement.words.join(" ");
                format!("[{head}{}]", render_tree(&statement.children))
            })
            .collect()
    }

    const INDENTED: &str = "\
hostname ks1
banner motd ^C
crypto gdoi group NOT-ME
^C
crypto gdoi group G
 identity number 1
 server local
  rekey transport unicast
  sa ipsec 1
   profile P
   match address ipv4 101
  redundancy
   local priority 10
!
interface Gi0/0
 encapsulation dot1Q 4
 crypto map M
line vty 0 4
 password x
access-list 101 permit ip any any
";

    #[test]
    fn indentation_and_prompts_do_not_change_the_result() {
        let expected = "[hostname ks1][crypto gdoi group G[identity number 1]\
            [server local[rekey transport unicast][sa ipsec 1[profile P][match address ipv4 101]]\
            [redundancy[local priority 10]]]][interface Gi0/0[encapsulation dot1Q 4][crypto map M]]\
            [ip access-list extended 101[permit ip any any]]";
        let each =
            |change: fn(&str) -> String| -> String { INDENTED.lines().map(change).collect() };
        for text in [
            INDENTED.to_owned(),
            each(|line| format!("{}\n", line.trim_start())),
            each(|line| format!("   {line}\n")),
            each(|line| format!("ks1(config-x)#{}\n", line.trim_start())),
            each(|line| format!("  ks1(config)# {}\r\n", line.trim_start())),
        ] {
            assert_eq!(render_tree(&parse_configuration(&text)), expected, "{text}");
        }
    }

    #[test]
    fn commands_modify_existing_configuration() {
        for (text, expected) in [
            (
                "ip access-list extended L\n permit ip any any\n 5 deny tcp any any\n permit udp any any\n no 10\n",
                "[ip access-list extended L[5 deny tcp any any][permit udp any any]]",
            ),
            (
                "access-list 101 permit tcp any any\naccess-list 101 deny udp any any\n\
                 ip access-list resequence 101 100 5\nip access-list ext 101\n102 permit icmp any any\nno 105\n",
                "[ip access-list extended 101[permit tcp any any][102 permit icmp any any]]",
            ),
            (
                "crypto gdoi group G\nserver local\nsa ipsec 1\nprofile P\nexit\nsa ipsec 2\nprofile Q\n\
                 crypto gkm group G\nserver local\nno sa ipsec 1\n",
                "[crypto gkm group G[server local[sa ipsec 2[profile Q]][no sa ipsec 1]]]",
            ),
            ("access-list 7 permit any\nno access-list 7\n", ""),
            (
                "access-list 101 permit ip any 10.0.0.0\n0.255.255.255\naccess-list 101 permit ip any 10.1.0.0 0.0.2\n55.255 log\n",
                "[ip access-list extended 101[permit ip any 10.0.0.0 0.255.255.255][permit ip any 10.1.0.0 0.0.255.255 log]]",
            ),
        ] {
            assert_eq!(render_tree(&parse_configuration(text)), expected, "{text}");
        }
    }
}
