//! Maps Cisco IOS GET VPN commands to their `kubectl getvpn` equivalents.

/// A Cisco IOS command and its getvpn equivalent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandEquivalent {
    pub cisco: &'static str,
    /// The getvpn command, with example arguments.
    pub getvpn: &'static str,
    pub note: &'static str,
}

const fn map_cisco_command(
    cisco: &'static str,
    getvpn: &'static str,
    note: &'static str,
) -> CommandEquivalent {
    CommandEquivalent { cisco, getvpn, note }
}

/// Cisco GET VPN commands and their getvpn equivalents, grouped by topic.
pub const COMMAND_EQUIVALENTS: &[CommandEquivalent] = &[
    map_cisco_command(
        "show crypto gdoi",
        "kubectl getvpn status wan",
        "Overview of the group; `groups`, `members` and `sa` show details.",
    ),
    map_cisco_command("show crypto gdoi ks", "kubectl getvpn groups wan", ""),
    map_cisco_command(
        "show crypto gdoi ks policy",
        "kubectl getvpn sa wan",
        "Keys are never shown.",
    ),
    map_cisco_command(
        "show crypto gdoi ks acl",
        "kubectl getvpn encrypt-status web-0",
        "Shows the policy that the member enforces, local entries first.",
    ),
    map_cisco_command(
        "show crypto gdoi ks members",
        "kubectl getvpn members wan -o wide",
        "Includes each member's unacknowledged rekeys.",
    ),
    map_cisco_command(
        "show crypto gdoi ks coop",
        "kubectl getvpn keyservers wan -o wide",
        "Roles come from Raft, so the term and commit index replace the COOP timers. `SENT` and `RECEIVED` count messages between key servers; `-o yaml` shows messages and bytes per peer.",
    ),
    map_cisco_command(
        "show crypto gdoi ks coop version",
        "kubectl getvpn keyservers wan -o wide",
        "",
    ),
    map_cisco_command(
        "show crypto gdoi ks identifier",
        "kubectl getvpn groups wan -o wide",
        "Sender-IDs used and remaining in this epoch.",
    ),
    map_cisco_command("show crypto gdoi gm", "kubectl getvpn encrypt-status web-0", ""),
    map_cisco_command(
        "show crypto gdoi gm rekey detail",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "",
    ),
    map_cisco_command(
        "show crypto gdoi gm identifier detail",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "The member's Sender-ID is in `senderID`.",
    ),
    map_cisco_command(
        "show crypto gdoi rekey sa",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "The key encryption key is never shown. Its remaining lifetime is in `rekeySaRemainingSeconds`.",
    ),
    map_cisco_command(
        "show crypto gdoi ipsec sa",
        "kubectl getvpn encrypt-status web-0 -o wide",
        "",
    ),
    map_cisco_command(
        "show crypto gkm gm replay",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "Dropped packets by reason: `replayed`, `outside_time_window`. Their most recent senders: `lastOffenders`.",
    ),
    map_cisco_command(
        "show crypto gdoi feature",
        "kubectl getvpn members wan -o wide",
        "Shows member versions. A group condition reports features that a member lacks.",
    ),
    map_cisco_command(
        "crypto gdoi ks rekey",
        "kubectl getvpn rekey wan --dry-run",
        "Omit `--dry-run` to send the rekey.",
    ),
    map_cisco_command("crypto gdoi ks rekey replace-now", "kubectl getvpn rekey wan --replace", ""),
    map_cisco_command(
        "clear crypto gdoi",
        "kubectl getvpn reregister web-0 --fresh",
        "Applies to one member. Without `--fresh`, the member keeps its keys until it has new ones.",
    ),
    map_cisco_command(
        "clear crypto gdoi ks members",
        "kubectl getvpn reregister --group wan",
        "Re-registers all pods of the group, a few at a time. On each gateway and VM: `gm-sidecar reregister --config /etc/getvpn/gm.yaml`. Members keep their keys until they have new ones; `rekey --replace` invalidates all old keys, and `evict` removes a member.",
    ),
    map_cisco_command(
        "crypto key generate rsa",
        "kubectl getvpn rsa rotate wan",
        "The first key is generated automatically.",
    ),
    map_cisco_command("show crypto key mypubkey rsa", "kubectl getvpn rsa show wan", ""),
    map_cisco_command("crypto key export rsa", "kubectl getvpn rsa export wan", ""),
    map_cisco_command(
        "crypto key import rsa",
        "kubectl getvpn rsa import wan --file wan.pem --label wan-2",
        "Reusing the current key's label (initially the group name) requires `--overwrite`.",
    ),
    map_cisco_command(
        "debug crypto gdoi",
        "kubectl getvpn logs wan",
        "[Events and messages](messages.md) explains the `code` of each line. Set the log level with `keyServers.logLevel` on the group, `sidecar.logLevel` on a GroupMember, or the `GETVPN_LOG` variable on gateways and VMs. `kubectl getvpn sysdump` writes a support bundle.",
    ),
];

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Arguments;

    // GET VPN row 235
    #[test]
    fn every_cisco_command_has_an_equivalent_that_parses() {
        for CommandEquivalent { cisco, getvpn, .. } in COMMAND_EQUIVALENTS {
            let args = getvpn.split(' ').skip(1);
            let parsed = Arguments::try_parse_from(args);
            assert!(parsed.is_ok(), "{cisco}: `{getvpn}`: {:?}", parsed.err());
        }
        for cisco_command in [
            "show crypto gdoi",
            "show crypto gdoi ks",
            "show crypto gdoi ks policy",
            "show crypto gdoi ks members",
            "show crypto gdoi ks coop",
            "show crypto gdoi ks coop version",
            "show crypto gdoi ks identifier",
            "show crypto gdoi gm",
            "show crypto gdoi gm rekey detail",
            "show crypto gdoi gm identifier detail",
            "show crypto gdoi rekey sa",
            "show crypto gdoi ipsec sa",
            "show crypto gkm gm replay",
            "show crypto gdoi feature",
            "crypto gdoi ks rekey",
            "crypto gdoi ks rekey replace-now",
            "clear crypto gdoi",
            "clear crypto gdoi ks members",
            "debug crypto gdoi",
        ] {
            assert!(
                COMMAND_EQUIVALENTS.iter().any(|known| known.cisco == cisco_command),
                "{cisco_command}: no equivalent command"
            );
        }
    }
}
