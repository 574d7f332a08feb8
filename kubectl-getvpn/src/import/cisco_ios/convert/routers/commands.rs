//! Renders IOS commands: reversible configuration changes and ACL entries.

use ipnet::IpNet;
use zeroize::Zeroizing;

use crate::import::cisco_ios::port;
use crate::import::cisco_ios::rule::AclRule;
use crate::import::yaml::to_printable_ascii;

/// Placeholder for the router's pre-shared key in a command.
pub(super) const PSK_PLACEHOLDER: &str = "<NEW KEY>";

/// An IOS command script for one router, with a placeholder for the pre-shared key.
#[derive(Clone, Debug, Default)]
pub struct RouterScript(String);

impl RouterScript {
    /// Renders the IOS script with the pre-shared key filled in. If `key` is `None`, the script
    /// shows a placeholder instead.
    pub fn render(&self, key: Option<&str>) -> Zeroizing<String> {
        let key = key.unwrap_or(PSK_PLACEHOLDER);
        // Preallocate, because reallocation would leave copies of the key in freed memory.
        let capacity = self.0.len() + self.0.matches(PSK_PLACEHOLDER).count() * key.len();
        let mut text = Zeroizing::new(String::with_capacity(capacity));
        for (index, part) in self.0.split(PSK_PLACEHOLDER).enumerate() {
            text.push_str(if index > 0 { key } else { "" });
            text.push_str(part);
        }
        text
    }

    fn push_line(&mut self, line: &str) {
        self.0.push_str(&to_printable_ascii(line));
        self.0.push('\n');
    }
}

/// One configuration change on a router, with the commands that undo it.
struct ConfigChange {
    comment: &'static str,
    migrate: Vec<String>,
    rollback: Vec<String>,
}

/// The ordered configuration changes for one router.
#[derive(Default)]
pub(super) struct ConfigChanges {
    all: Vec<ConfigChange>,
    /// Names of the migrated groups, as configured on the router.
    pub(super) groups: Vec<String>,
}

impl ConfigChanges {
    /// Adds a change and its rollback commands.
    pub(super) fn add(
        &mut self,
        comment: &'static str,
        migrate: Vec<String>,
        rollback: Vec<String>,
    ) {
        self.all.push(ConfigChange { comment, migrate, rollback });
    }

    /// Records a configuration change that replaces IOS commands. Each command in `old` is removed
    /// with `no`, and each command in `new` is added. `mode` is the command that enters the
    /// submode.
    pub(super) fn replace_commands(
        &mut self,
        comment: &'static str,
        mode: &str,
        old: &[String],
        new: &[String],
    ) {
        let swap = |old: &[String], new: &[String]| {
            let removed = old.iter().map(|command| format!("no {command}"));
            wrap_in_submode(mode, removed.chain(new.iter().cloned()))
        };
        self.add(comment, swap(old, new), swap(new, old));
    }

    /// Returns the migration script and the rollback script.
    pub(super) fn to_scripts(&self, router: &str) -> (RouterScript, RouterScript) {
        let migrate = self.all.iter().map(|it| (Some(it.comment), &it.migrate));
        let rollback = self.all.iter().rev().map(|it| (None, &it.rollback));
        (
            self.build_script(&format!("Moves {router} to the new key servers."), migrate),
            self.build_script(
                &format!("Moves {router} back to the old key servers. Fail-close stays active."),
                rollback,
            ),
        )
    }

    fn build_script<'a>(
        &self,
        title: &str,
        steps: impl Iterator<Item = (Option<&'static str>, &'a Vec<String>)>,
    ) -> RouterScript {
        let mut commands = RouterScript::default();
        commands.push_line(&format!("! {title}"));
        commands.push_line("! These commands were not tested on a router. Review them first, and fill in the placeholders in angle brackets.");
        commands.push_line("configure terminal");
        for (comment, lines) in steps {
            if let Some(comment) = comment {
                commands.push_line(&format!("! {comment}"));
            }
            lines.iter().for_each(|line| commands.push_line(line));
        }
        commands.push_line("end");
        commands
            .push_line("! Drop the keys and register again. The router asks whether to proceed.");
        for group in &self.groups {
            commands.push_line(&format!("clear crypto gdoi group {group}"));
        }
        commands
    }
}

/// Returns IOS commands that enter a submode, run `commands` and exit. `mode` is the command that
/// enters the submode.
pub(super) fn wrap_in_submode(
    mode: &str,
    commands: impl IntoIterator<Item = String>,
) -> Vec<String> {
    let inner = commands.into_iter().chain(["exit".to_owned()]);
    let inner = inner.map(|command| format!(" {command}"));
    std::iter::once(mode.to_owned()).chain(inner).collect()
}

/// Returns the command that starts the definition of a named ACL.
pub(super) fn format_acl_header(name: &str, ipv6: bool) -> String {
    if ipv6 {
        format!("ipv6 access-list {name}")
    } else {
        format!("ip access-list extended {name}")
    }
}

/// Returns the ACL entries that match the same packets as `rule`.
pub(super) fn format_acl_entries(rule: &AclRule) -> Vec<String> {
    let action = if rule.permit { "permit" } else { "deny" };
    let protocol = port::protocol_keyword(rule.protocol, rule.source.addr().is_ipv6());
    let destinations = format_endpoints(rule.destination, &rule.destination_ports);
    let mut entries = Vec::new();
    for source in format_endpoints(rule.source, &rule.source_ports) {
        let each = destinations.iter();
        entries
            .extend(each.map(|destination| format!("{action} {protocol} {source} {destination}")));
    }
    entries
}

/// Formats a rule's source or destination in ACL syntax, once per port range.
fn format_endpoints(net: IpNet, ports: &[(u16, u16)]) -> Vec<String> {
    let address = match net {
        _ if net.prefix_len() == 0 => "any".to_owned(),
        _ if net.prefix_len() == net.max_prefix_len() => format!("host {}", net.addr()),
        IpNet::V4(net) => format!("{} {}", net.network(), net.hostmask()),
        IpNet::V6(net) => net.to_string(),
    };
    if ports.is_empty() {
        return vec![address];
    }
    let each = ports.iter().map(|(first, last)| {
        if first == last {
            format!("{address} eq {first}")
        } else {
            format!("{address} range {first} {last}")
        }
    });
    each.collect()
}
