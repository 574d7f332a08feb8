//! Generates the events reference page: the meaning, recommended action and Cisco equivalent of
//! each event code.

use std::fmt::Write as _;

use runtime::message::Message;

/// Cisco messages that have no getvpn equivalent, each with the reason.
const CISCO_ONLY_MESSAGES: &[(&str, &str)] = &[
    (
        "`GDOI_ON_OFF`, `GM_CM_ATTACH`, `GM_CM_DETACH`, `UNREGISTERED_INTERFACE`",
        "There is no crypto map to attach or detach. A member protects its interfaces for as long as it runs.",
    ),
    (
        "`GM_ACL_MERGE`, `GM_ACL_PERMIT`",
        "A member's local ACL can only exempt flows from encryption. The resource rejects permit rules, so merging the ACLs cannot encounter one.",
    ),
    (
        "`cgmGdoiGmNoIpSecFlows`, `GM_NO_IPSEC_FLOWS`",
        "A member has no flow table that could fill up. A missing key for a packet is reported as `keys_expired` and `packets_dropped`.",
    ),
];

pub(crate) fn page() -> String {
    let mut text = String::from(
        "<!-- Generated from the programs' lists of events by `cargo xtask generate`. Do not \
         edit. -->\n\n\
         # Events and messages\n\n\
         Each event is logged by the process in which it occurs. The `code` field of the log line \
         holds the stable code listed below. These metrics count events by the `code` label, \
         including events whose log line is suppressed: `getvpn_keyserver_events_total`, \
         `getvpn_member_events_total` and `getvpn_operator_events_total`. Operator events are also \
         recorded as Kubernetes Events, with the code as the reason. Key server and member events \
         appear only in logs and metrics. Many of them concern a single packet or attempt that \
         anyone can trigger, and would drown out important Events. The last column names the \
         condition or Event that summarizes them.\n\n\
         Names like `GM_REGSTER` are Cisco router log messages. Names like `cgmGdoiGmRegister` are \
         CISCO-GDOI-MIB notifications. A word in brackets after a name is the corresponding value \
         of a field in the log line.\n",
    );
    for (title, messages) in [
        ("Key server", keyserver::messages::ALL),
        ("Group member", gm_sidecar_member::messages::ALL),
        ("Operator", operator::messages::ALL),
    ] {
        let _ = write!(
            text,
            "\n## {title}\n\n| Code | Severity | What happened | What to do | On Cisco routers | In Kubernetes |\n\
             |---|---|---|---|---|---|\n"
        );
        for message in messages {
            write_row(&mut text, message);
        }
    }
    text.push_str(
        "\n## Cisco events without an equivalent\n\n| On Cisco routers | Why not |\n|---|---|\n",
    );
    for (names, reason) in CISCO_ONLY_MESSAGES {
        let _ = writeln!(text, "| {names} | {reason} |");
    }
    text
}

fn write_row(text: &mut String, message: &Message) {
    let Message { code, severity, text: description, advice, cisco, kubernetes, .. } = message;
    let _ = writeln!(
        text,
        "| `{code}` | {severity:?} | {description} | {advice} | {cisco} | {kubernetes} |"
    );
}
