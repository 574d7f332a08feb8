//! Recognises the non-command parts of a line: prompts, comments, router messages and banners.

use super::grammar::matches_any_keyword;

/// The kind of CLI prompt that precedes a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prompt {
    /// No prompt: the line comes from a file or from command output.
    None,
    /// An EXEC mode prompt such as `R1#`, where commands do not change the configuration.
    Exec,
    /// A configuration mode prompt such as `R1(config)#`.
    Configuration,
}

/// Strips leading prompts from a line. Returns the kind of the last prompt and the remaining text.
pub(super) fn strip_prompt(line: &str) -> (Prompt, &str) {
    let mut found = Prompt::None;
    let mut rest = line;
    // Strip prompts repeatedly, because a line can start with several. This happens with email
    // quoting (`> R1#`) and after an empty command (`R1#R1#`).
    while let Some((prompt, after)) = rest.trim_start().split_once(['#', '>']) {
        let (host, mode) = match prompt.split_once('(') {
            Some((host, mode)) => (host, mode.strip_suffix(')')),
            None => (prompt, Some("")),
        };
        let plain = |text: &str, more: &str| {
            text.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(c))
        };
        match mode {
            Some(mode) if plain(host, "-_./:") && plain(mode, "-_.") => {
                found = match (host, mode) {
                    ("", _) => found,
                    (_, "") => Prompt::Exec,
                    _ => Prompt::Configuration,
                };
            }
            _ => break,
        }
        if host.is_empty() && !rest.trim_start().starts_with('>') {
            break;
        }
        rest = after;
    }
    (found, rest)
}

/// Returns whether a line is an IOS error that rejects the preceding command.
pub(super) fn is_command_error(content: &str) -> bool {
    ["% Invalid input", "% Incomplete command", "% Ambiguous command", "% Unknown command"]
        .iter()
        .any(|start| content.starts_with(start))
}

/// Returns whether a line is a comment or router output rather than a configuration command.
pub(super) fn is_comment_or_router_output(content: &str) -> bool {
    content.starts_with(['!', '%'])
        || content == "^"
        || content.contains(": %")
        || [
            "Building configuration",
            "Current configuration",
            "Enter configuration commands",
            "Load for ",
            "Time source is",
            "```",
        ]
        .iter()
        .any(|text| content.starts_with(text))
}

/// Converts a line of `show access-lists` output to the equivalent configuration command.
fn convert_show_access_lists(content: &str) -> Option<String> {
    if let Some((entry, mask)) = content.split_once(", wildcard bits ") {
        return Some(format!("{entry} {mask}"));
    }
    [
        ("Extended IP access list ", "ip access-list extended "),
        ("Standard IP access list ", "ip access-list standard "),
        ("IPv6 access list ", "ipv6 access-list "),
    ]
    .iter()
    .find_map(|(shown, command)| Some(format!("{command}{}", content.strip_prefix(shown)?)))
}

/// Splits a command into words, dropping any trailing `!` comment.
pub(super) fn split_words(content: &str) -> Vec<String> {
    let converted = convert_show_access_lists(content);
    let content = converted.as_deref().unwrap_or(content);
    let words = content.split_whitespace().map(str::to_owned);
    let free_text_keywords =
        ["description", "remark", "banner", "username", "snmp-server", "enable"];
    let has_free_text =
        words.clone().take(3).any(|word| matches_any_keyword(&word, &free_text_keywords));
    if has_free_text {
        words.collect()
    } else {
        words.take_while(|word| !word.starts_with('!')).collect()
    }
}

/// Returns the closing delimiter if the line starts a multi-line banner.
pub(super) fn banner_end_delimiter(content: &str) -> Option<char> {
    let rest = content.strip_prefix("banner ")?;
    let (_, text) = rest.trim_start().split_once(char::is_whitespace)?;
    let text = text.trim_start();
    // Treat the two characters `^C` as one banner delimiter, because the console displays Ctrl-C
    // this way.
    let (end, rest) = match text.strip_prefix("^C") {
        Some(rest) => ('^', rest),
        None => {
            let mut characters = text.chars();
            (characters.next()?, characters.as_str())
        }
    };
    (!rest.contains(end)).then_some(end)
}

/// Returns whether a line is the continuation of a wrapped ACL entry.
pub(super) fn is_acl_entry_continuation(words: &[String]) -> bool {
    const ACL_CONTINUATION_KEYWORDS: [&str; 14] = [
        "any",
        "any4",
        "any6",
        "host",
        "eq",
        "neq",
        "gt",
        "lt",
        "range",
        "log",
        "log-input",
        "established",
        "dscp",
        "precedence",
    ];
    let word_at = |index: usize| words.get(index).map_or("", String::as_str);
    let first = word_at(0);
    let entry = matches_any_keyword(word_at(1), &["permit", "deny", "remark", "evaluate"]);
    let kinds = ["network", "service", "ip", "v6-network", "v6-service"];
    matches_any_keyword(first, &ACL_CONTINUATION_KEYWORDS)
        || (first.starts_with(|c: char| c.is_ascii_digit() || c == '.' || c == ':') && !entry)
        || (first.contains("::") && !entry)
        || (first.eq_ignore_ascii_case("object-group") && !matches_any_keyword(word_at(1), &kinds))
}

/// Joins the two parts of a line that the terminal wrapped. Also repairs an IP address that was
/// split at the line break.
pub(super) fn append_wrapped_line(words: &mut Vec<String>, rest: Vec<String>) {
    let mut rest = rest.into_iter().peekable();
    let split_address = words.last().is_some_and(|last| {
        let broken = last.contains('.') && last.parse::<std::net::Ipv4Addr>().is_err();
        broken || rest.peek().is_some_and(|next| next.starts_with('.'))
    });
    if split_address && let (Some(last), Some(next)) = (words.last_mut(), rest.next()) {
        last.push_str(&next);
    }
    words.extend(rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_prompts_from_commands() {
        for (line, prompt, rest) in [
            ("R1(config-if)#crypto map M", Prompt::Configuration, "crypto map M"),
            ("  R1(config)# end", Prompt::Configuration, "end"),
            ("R1#show run", Prompt::Exec, "show run"),
            ("R1>enable", Prompt::Exec, "enable"),
            ("> > exit", Prompt::None, "exit"),
            ("R1(config)#R1(config)#end", Prompt::Configuration, "end"),
            (" description link #4", Prompt::None, "description link #4"),
            ("banner motd #hello#", Prompt::None, "banner motd #hello#"),
        ] {
            let (found, left) = strip_prompt(line);
            assert_eq!((found, left.trim()), (prompt, rest), "{line}");
        }
    }
}
