//! Generates the events reference page: the meaning, recommended action and Cisco equivalent of
//! each event code.

use std::fmt::Write as _;

use runtime::message::Message;

/// Cisco messages that have no getvpn equivalent, each with the reason.
const ABSENT: &[(&str, &str)] = &[
    (
        "`GDOI_ON_OFF`, `GM_CM_ATTACH`, `GM_CM_DETACH`, `UNREGISTERED_INTERFACE`",
        "There is no crypto map that an interface could be without: a member protects its interfaces from its start to its end.",
    ),
    (
        "`GM_ACL_MERGE`, `GM_ACL_PERMIT`",
        "The list of a member only frees flows. The resource refuses a permit, so there is none to find when lists are merged.",
    ),
    (
        "`cgmGdoiGmNoIpSecFlows`, `GM_NO_IPSEC_FLOWS`",
        "A member has no table of flows that could be full. That it has no key for a packet is `keys_expired` and `packets_dropped`.",
    ),
];

pub(crate) fn page() -> String {
    let mut text = String::from(
        "<!-- Generated from the programs' lists of events by `cargo xtask generate`. Do not edit. -->\n\n\
         # Events and messages\n\n\
         Every event is a line in the log of the program that it happened to. The field `code` of the line is the word below; it \
         does not change. Metrics count the events by the label `code`, also those whose line the log leaves out: \
         `getvpn_keyserver_events_total`, `getvpn_member_events_total` and `getvpn_operator_events_total`. The operator's are \
         Events of Kubernetes too, with the code as their reason. Those of key servers and members stay in log and metrics: many \
         tell of one packet or one attempt, which anybody can cause, and would bury the Events that somebody looks for. The last \
         column names the condition or Event that sums them up.\n\n\
         Names like `GM_REGSTER` are those of log messages on Cisco routers, names like `cgmGdoiGmRegister` those of \
         notifications of CISCO-GDOI-MIB. A word in brackets behind one is what a field of the line then says.\n",
    );
    for (title, messages) in [
        ("Key server", keyserver::messages::ALL),
        ("Group member", gm_sidecar::messages::ALL),
        ("Operator", operator::messages::ALL),
    ] {
        let _ = write!(
            text,
            "\n## {title}\n\n| Code | Severity | What happened | What to do | On Cisco routers | In Kubernetes |\n\
             |---|---|---|---|---|---|\n"
        );
        for message in messages {
            row(&mut text, message);
        }
    }
    text.push_str("\n## Not here\n\n| On Cisco routers | Why not |\n|---|---|\n");
    for (names, reason) in ABSENT {
        let _ = writeln!(text, "| {names} | {reason} |");
    }
    text
}

fn row(text: &mut String, message: &Message) {
    let Message {
        code,
        severity,
        text: what,
        advice,
        cisco,
        kubernetes,
        ..
    } = message;
    let _ = writeln!(
        text,
        "| `{code}` | {severity:?} | {what} | {advice} | {cisco} | {kubernetes} |"
    );
}
