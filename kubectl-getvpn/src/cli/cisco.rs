//! Maps Cisco IOS GET VPN commands to their `kubectl getvpn` equivalents.

/// A Cisco IOS command and its getvpn equivalent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Equivalent {
    pub cisco: &'static str,
    /// The getvpn command, with example arguments.
    pub here: &'static str,
    pub note: &'static str,
}

const fn row(cisco: &'static str, here: &'static str, note: &'static str) -> Equivalent {
    Equivalent { cisco, here, note }
}

/// Equivalents of the Cisco GET VPN commands, ordered by purpose.
pub const EQUIVALENTS: &[Equivalent] = &[
    row(
        "show crypto gdoi",
        "kubectl getvpn status wan",
        "One view of the group; `groups`, `members` and `sa` hold the details.",
    ),
    row("show crypto gdoi ks", "kubectl getvpn groups wan", ""),
    row(
        "show crypto gdoi ks policy",
        "kubectl getvpn sa wan",
        "Keys are never shown.",
    ),
    row(
        "show crypto gdoi ks acl",
        "kubectl getvpn encrypt-status web-0",
        "As the member enforces it, local entries first.",
    ),
    row(
        "show crypto gdoi ks members",
        "kubectl getvpn members wan -o wide",
        "With the rekeys that each did not acknowledge.",
    ),
    row(
        "show crypto gdoi ks coop",
        "kubectl getvpn keyservers wan -o wide",
        "Roles come from Raft: its term and what was committed stand for timers. `SENT` and `RECEIVED` count the messages among key servers; `-o yaml` has them for each peer, with octets.",
    ),
    row(
        "show crypto gdoi ks coop version",
        "kubectl getvpn keyservers wan -o wide",
        "",
    ),
    row(
        "show crypto gdoi ks identifier",
        "kubectl getvpn groups wan -o wide",
        "Sender-IDs used and left in this epoch.",
    ),
    row(
        "show crypto gdoi gm",
        "kubectl getvpn encrypt-status web-0",
        "",
    ),
    row(
        "show crypto gdoi gm rekey detail",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "",
    ),
    row(
        "show crypto gdoi gm identifier detail",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "Its Sender-ID: `senderID`.",
    ),
    row(
        "show crypto gdoi rekey sa",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "The key encryption key is never shown, its life is: `rekeySaRemainingSeconds`.",
    ),
    row(
        "show crypto gdoi ipsec sa",
        "kubectl getvpn encrypt-status web-0 -o wide",
        "",
    ),
    row(
        "show crypto gkm gm replay",
        "kubectl getvpn encrypt-status web-0 -o yaml",
        "Dropped packets by reason: `replayed`, `outside_time_window`. Who sent them last: `lastOffenders`.",
    ),
    row(
        "show crypto gdoi feature",
        "kubectl getvpn members wan -o wide",
        "Versions of members; a feature that a member lacks is a condition of the group.",
    ),
    row(
        "crypto gdoi ks rekey",
        "kubectl getvpn rekey wan --dry-run",
        "Without `--dry-run` it is done.",
    ),
    row(
        "crypto gdoi ks rekey replace-now",
        "kubectl getvpn rekey wan --replace",
        "",
    ),
    row(
        "clear crypto gdoi",
        "kubectl getvpn reregister web-0 --fresh",
        "On a member. Without `--fresh` it keeps its keys until it has new ones.",
    ),
    row(
        "clear crypto gdoi ks members",
        "kubectl getvpn reregister --group wan",
        "All pods of the group, a few at a time. On each gateway and VM: `gm-sidecar reregister --config /etc/getvpn/gm.yaml`. Members keep their keys until they have new ones; `rekey --replace` makes every old key void, and `evict` shuts a member out.",
    ),
    row(
        "crypto key generate rsa",
        "kubectl getvpn rsa rotate wan",
        "The first key is made without being asked.",
    ),
    row(
        "show crypto key mypubkey rsa",
        "kubectl getvpn rsa show wan",
        "",
    ),
    row("crypto key export rsa", "kubectl getvpn rsa export wan", ""),
    row(
        "crypto key import rsa",
        "kubectl getvpn rsa import wan --file wan.pem --label wan-2",
        "The label of the present key, at first the name of the group, needs `--overwrite`.",
    ),
    row(
        "debug crypto gdoi",
        "kubectl getvpn logs wan",
        "What the `code` of a line means, say [events and messages](messages.md). How much is logged, say `keyServers.logLevel` of the group and `sidecar.logLevel` of a GroupMember, and on gateways and VMs the variable `GETVPN_LOG`. What support needs, by `kubectl getvpn sysdump`.",
    ),
];

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Arguments;

    // GET VPN row 235
    #[test]
    fn every_command_of_the_family_has_an_equivalent_that_this_program_takes() {
        for Equivalent { cisco, here, .. } in EQUIVALENTS {
            let words = here.split(' ').skip(1);
            let parsed = Arguments::try_parse_from(words);
            assert!(parsed.is_ok(), "{cisco}: `{here}`: {:?}", parsed.err());
        }
        for family in [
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
                EQUIVALENTS.iter().any(|known| known.cisco == family),
                "{family}: nothing here"
            );
        }
    }
}
