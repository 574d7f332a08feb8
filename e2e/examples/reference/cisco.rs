//! Generates the reference page that maps Cisco IOS GET VPN commands to getvpn commands.

use std::fmt::Write as _;

use kubectl_getvpn::cli::cisco::COMMAND_EQUIVALENTS;

pub(crate) fn page() -> String {
    let mut text = String::from(
        "<!-- Generated from the command line's definition by `cargo xtask generate`. Do not \
         edit. -->\n\n\
         # Equivalents of Cisco IOS commands\n\n\
         Run these commands on a machine that has `kubectl`.\n\n\
         | Cisco IOS | here | |\n\
         |---|---|---|\n",
    );
    for equivalent in COMMAND_EQUIVALENTS {
        let _ = writeln!(
            text,
            "| `{}` | `{}` | {} |",
            equivalent.cisco, equivalent.getvpn, equivalent.note
        );
    }
    text.push_str(
        "\n\
         To convert key server and member configurations to resources, run `kubectl getvpn import \
         cisco-ios FILE`.\n",
    );
    text
}
