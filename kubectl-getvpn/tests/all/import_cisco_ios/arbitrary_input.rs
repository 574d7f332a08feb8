//! Property tests: for any input, the importer does not panic and its output is valid.

use kubectl_getvpn::import::cisco_ios::{self, IosConfigFile};
use proptest::prelude::*;

use super::support::{CASES, import_for_routers, load, read_sample};

/// Generates text from real IOS commands, so that the input reaches deep into the parser.
fn ios_like_text() -> impl Strategy<Value = String> {
    let word = prop_oneof![
        6 => prop::sample::select(vec![
            "crypto gdoi group G", "crypto gkm group ipv6 G", "identity number 1", "identity address ipv4 1.2.3.4",
            "server local", "server address ipv4 10.0.0.1", "rekey transport unicast", "rekey address ipv4 101",
            "rekey lifetime seconds 300", "rekey retransmit 60 number 10", "authorization address ipv4 5",
            "authorization identity I", "sa ipsec 1", "sa ipsec 0", "sa receive-only", "profile P",
            "match address ipv4 101", "match address ipv4 L", "replay time window-size 5", "no replay", "redundancy",
            "local priority 10", "peer address ipv4 10.0.0.2", "address ipv4 10.0.0.1", "passive",
            "crypto isakmp policy 1", "authentication pre-share", "authentication rsa-sig", "group 19", "hash sha256", "lifetime 61",
            "crypto isakmp identity dn", "crypto isakmp identity hostname", "crypto isakmp keepalive 10 2 periodic",
            "crypto ipsec transform-set T esp-gcm 128", "crypto ipsec profile P", "set transform-set T",
            "set security-association lifetime seconds 120", "crypto ipsec security-association lifetime seconds 86400",
            "crypto identity I", "dn ou=A,o=B", "fqdn a.b", "hostname r1",
            "crypto map M 10 gdoi", "crypto map M gdoi fail-close", "set group G", "match address L", "activate",
            "interface Gi0/0", "crypto map M", "ip access-list extended L", "access-list 101", "access-list 5",
            "permit", "deny", "permit ip any any", "deny ip any any", "permit tcp any eq 22 any",
            "permit udp any host 239.1.1.1 eq 848", "permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255",
            "deny tcp host 10.1.1.1 any eq 80 443", "object-group network O", "group-object O", "range 1.1.1.1 2.2.2.2",
            "permit ip object-group O any",
        ]).prop_map(str::to_owned),
        1 => "[ -~]{0,12}",
        1 => any::<i64>().prop_map(|number| number.to_string()),
    ];
    let line = (0_usize..4, prop::collection::vec(word, 1..3), any::<bool>());
    prop::collection::vec(line, 0..40).prop_map(|lines| {
        lines
            .into_iter()
            .map(|(indent, words, _)| format!("{}{}\n", " ".repeat(indent), words.join(" ")))
            .collect()
    })
}

/// Asserts that the output for `text` passes API server validation and is deterministic.
fn assert_import_invariants(text: &str) {
    let source = [IosConfigFile { name: "x", text }, IosConfigFile { name: "y", text }];
    for sources in [&source[..1], &source[..]] {
        let import = cisco_ios::convert(sources);
        if import.is_empty() {
            assert!(import.to_yaml().is_empty());
        } else {
            load(&import);
        }
        assert_eq!(import.to_yaml(), cisco_ios::convert(sources).to_yaml());
    }
    match import_for_routers(&[("x", text)], &["10.1.0.1"]) {
        Ok((import, _)) => drop(load(&import)),
        // Blockers must refer to the input file. Errors from the final validation would refer to
        // resources that the user never sees.
        Err(blockers) => assert!(blockers.iter().all(|it| it.source == "x"), "{blockers:#?}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn arbitrary_text_never_panics_or_yields_invalid_resources(text in "\\PC{0,400}|[\\x00-\\x7f\n ]{0,400}") {
        assert_import_invariants(&text);
    }

    #[test]
    fn random_commands_yield_valid_resources(text in ios_like_text()) {
        assert_import_invariants(&text);
    }

    #[test]
    fn dropped_or_repeated_lines_yield_valid_resources(
        case in 0_usize..CASES.len(),
        picks in prop::collection::vec(0_usize..80, 0..90),
    ) {
        let text: String = CASES[case].iter().map(|name| read_sample(name)).collect();
        let lines: Vec<&str> = text.lines().collect();
        let text: String = picks
            .into_iter()
            .scan(0, |at, step| {
                // Usually step forward by a few lines, so that commands stay inside their
                // configuration modes.
                *at = if step < 70 { (*at + 1 + step % 3) % lines.len() } else { step % lines.len() };
                lines.get(*at).map(|line| format!("{line}\n"))
            })
            .collect();
        assert_import_invariants(&text);
    }
}
