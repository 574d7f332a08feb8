//! Tests that one configuration yields the same resources however it is formatted, encoded or
//! captured.

use kubectl_getvpn::import::cisco_ios::{self, ImportOutput, IosConfigFile};

use super::support::import_and_validate;

/// The reference configuration, as printed by `show running-config`.
const RUNNING_CONFIG: &str = "\
hostname hub
crypto isakmp policy 10
 encryption aes 256
 authentication pre-share
 group 20
crypto ipsec transform-set STRONG esp-gcm 256
crypto ipsec profile WAN
 set transform-set STRONG
 set security-association lifetime seconds 7200
crypto gdoi group WAN
 identity number 501
 server local
  rekey lifetime seconds 43200
  rekey transport unicast
  sa ipsec 10
   profile WAN
   match address ipv4 SITES
   replay time window-size 4
  sa ipsec 20
   profile WAN
   match address ipv4 130
  address ipv4 10.40.0.1
  redundancy
   local priority 60
   peer address ipv4 10.40.0.2
interface GigabitEthernet0/1
 ip address 10.40.0.1 255.255.255.0
 ip mtu 1400
ip access-list extended SITES
 deny tcp any any eq 22
 permit ip 10.40.0.0 0.0.255.255 10.50.0.0 0.0.255.255
 permit ip 10.50.0.0 0.0.255.255 10.40.0.0 0.0.255.255
access-list 130 permit udp 10.60.0.0 0.0.255.255 10.60.0.0 0.0.255.255 range 5000 5010
";

/// Returns the imported YAML without comments, because comments contain line numbers.
fn yaml_without_comments(import: &ImportOutput) -> String {
    let yaml = import.to_yaml();
    let lines = yaml.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.map(|line| format!("{line}\n")).collect()
}

fn import_bytes(bytes: &[u8]) -> String {
    let text = runtime::text::decode_lenient(bytes);
    import_and_validate(&text);
    yaml_without_comments(&cisco_ios::convert(&[IosConfigFile { name: "x", text: &text }]))
}

/// Applies `change` to each line of the reference configuration.
fn map_lines(change: impl Fn(&str) -> String) -> String {
    RUNNING_CONFIG.lines().map(change).collect()
}

fn assert_same(form: &str, bytes: &[u8]) {
    let found = import_bytes(bytes);
    let expected = import_bytes(RUNNING_CONFIG.as_bytes());
    assert!(found == expected, "{form}: is\n{found}\nand not\n{expected}");
}

#[test]
fn every_indentation_and_every_prompt_gives_the_same_resources() {
    let indent = |line: &str| line.len() - line.trim_start().len();
    for (form, text) in [
        ("flat", map_lines(|line| format!("{}\n", line.trim()))),
        ("deeper", map_lines(|line| format!("{}{line}\n", " ".repeat(4 + 3 * indent(line))))),
        ("tabs", map_lines(|line| format!("{}{}\n", "\t".repeat(indent(line)), line.trim()))),
        (
            "all but the first line",
            map_lines(|line| {
                let indent = if line.starts_with("hostname") { "" } else { "  " };
                format!("{indent}{line}\n")
            }),
        ),
        ("prompts", map_lines(|line| format!("hub(config-any)#{}\n", line.trim()))),
        ("prompts in a list", map_lines(|line| format!("   hub(config)# {}\n", line.trim()))),
        (
            "a line at column 0",
            RUNNING_CONFIG.replace("  address ipv4", "address ipv4").replace("   local", "local"),
        ),
        ("quoted by mail", map_lines(|line| format!("> {line}\n"))),
    ] {
        assert_same(form, text.as_bytes());
    }
}

#[test]
fn every_encoding_and_line_end_gives_the_same_resources() {
    let accented =
        RUNNING_CONFIG.replace("hostname hub\n", "hostname hub\nsnmp-server location Zürich\n");
    let wide: Vec<u16> = accented.encode_utf16().collect();
    let marked = |mark: &[u8], bytes: Vec<u8>| [mark, &bytes].concat();
    for (form, bytes) in [
        ("byte-order mark", marked(b"\xef\xbb\xbf", RUNNING_CONFIG.into())),
        (
            "UTF-16, low byte first",
            marked(b"\xff\xfe", wide.iter().flat_map(|unit| unit.to_le_bytes()).collect()),
        ),
        (
            "UTF-16, high byte first",
            marked(b"\xfe\xff", wide.iter().flat_map(|unit| unit.to_be_bytes()).collect()),
        ),
        ("Latin-1", accented.chars().filter_map(|c| u8::try_from(c).ok()).collect()),
        ("CR LF", RUNNING_CONFIG.replace('\n', "\r\n").into()),
        ("CR", RUNNING_CONFIG.replace('\n', "\r").into()),
        ("CR CR LF", RUNNING_CONFIG.replace('\n', "\r\r\n").into()),
    ] {
        assert_same(form, &bytes);
    }
}

#[test]
fn terminal_artifacts_are_ignored() {
    let pager = |prompt: &str| {
        let lines = RUNNING_CONFIG.lines().enumerate();
        lines
            .map(
                |(index, line)| {
                    if index % 7 == 6 { format!("{prompt}{line}\n") } else { format!("{line}\n") }
                },
            )
            .collect::<String>()
    };
    let backspaces = "\u{8}".repeat(9);
    let logged = format!(
        "hub>enable\nPassword:\nhub#terminal length 0\nhub#show running-config\nBuilding configuration...\n\n\
         Current configuration : 2310 bytes\n!\n! Last configuration change at 08:12:44 UTC\n!\nversion 15.9\n{RUNNING_CONFIG}!\nend\n\nhub#exit\n"
    );
    let typed = map_lines(|line| {
        let rejected = "hub(config-x)#sa ipsec foo bar\n                  ^\n% Invalid input detected at '^' marker.\n\n";
        let before = if line.contains("redundancy") { rejected } else { "" };
        format!(
            "{before}hub(config-x)#{}\n*Mar  1 00:10:00.001: %SYS-5-CONFIG_I: Configured from console\n",
            line.trim()
        )
    });
    for (form, text) in [
        ("pager, written over", pager(&format!(" --More-- {backspaces}        {backspaces}"))),
        ("pager, carriage return", pager(" --More-- \r          \r")),
        ("pager, left as it is", pager(" --More-- ")),
        ("log of `show running-config`", logged),
        ("log with messages and refused commands", typed),
    ] {
        assert_same(form, text.as_bytes());
    }
}

#[test]
fn commands_are_interpreted_as_on_ios() {
    let again =
        "crypto gdoi group WAN\n server local\n  redundancy\n   peer address ipv4 10.40.0.2\n";
    for (form, text) in [
        (
            "short keywords",
            RUNNING_CONFIG
                .replace("crypto gdoi group", "cry gd gr")
                .replace("server local", "ser lo")
                .replace("match address ipv4", "ma add ipv4")
                .replace("sa ipsec", "sa ip")
                .replace("authentication pre-share", "auth pre")
                .replace("encryption", "encr")
                .replace("interface GigabitEthernet", "int gi")
                .replace("permit", "perm")
                .replace("transform-set", "trans")
                .replace("eq 22", "eq 22 log"),
        ),
        ("`gkm`", RUNNING_CONFIG.replace("crypto gdoi", "crypto gkm")),
        (
            "`exit` after each association",
            map_lines(|line| {
                let exit = if line.contains("sa ipsec 20") || line.contains("  address") {
                    "exit\n"
                } else {
                    ""
                };
                format!("{exit}{}\n", line.trim())
            }),
        ),
        (
            "a group that is opened again",
            format!("{}{again}", RUNNING_CONFIG.replace("   peer address ipv4 10.40.0.2\n", "")),
        ),
        ("remarks behind commands", map_lines(|line| format!("{line} ! as planned\n"))),
        (
            "what was there before and is removed",
            format!(
                "access-list 130 deny ip any any\nno access-list 130\ncrypto gdoi group OLD\n identity number 1\n server local\n\
                 no crypto gdoi group OLD\n{RUNNING_CONFIG}ip access-list extended SITES\n 5 deny ip any any\n no 5\n\
                 crypto gdoi group WAN\n server local\n  sa ipsec 30\n   match address ipv4 130\n  no sa ipsec 30\n"
            ),
        ),
        (
            "wrapped lines",
            RUNNING_CONFIG
                .replace("10.50.0.0 0.0.255.255\n", "10.50.0.0\n0.0.255.255\n")
                .replace("10.40.0.0 0.0.255.255\n", "10.40.0.0 0.0.25\n5.255\n")
                .replace(" range 5000 5010", "\nrange 5000 5010")
                .replace("peer address ipv4 10", "peer address ipv4\n10")
                .replace("match address ipv4 ", "match address ipv4\n")
                .replace("identity number ", "identity number\n")
                .replace(
                    " deny tcp",
                    " remark sites of the north and\nthose of the south\n deny tcp",
                ),
        ),
    ] {
        assert_same(form, text.as_bytes());
    }
}

#[test]
fn trailing_comment_is_not_part_of_interface_name() {
    let text = "crypto gdoi group G\n identity number 7\n server address ipv4 10.9.0.1\ncrypto map M 10 gdoi\n set group G\n\
                interface Gi0/0!uplink\n crypto map M\n";
    let import = cisco_ios::convert(&[IosConfigFile { name: "x", text }]);
    let is_named = |note: &String| note.contains("interface Gi0/0 is imported as eth0;");
    let notes: Vec<String> = import.notes.iter().map(ToString::to_string).collect();
    assert!(notes.iter().any(is_named), "{notes:?}");
}

#[test]
fn priorities_above_100_keep_their_order() {
    let first = RUNNING_CONFIG.replace("priority 60", "priority 120");
    let second = RUNNING_CONFIG
        .replace("priority 60", "priority 200")
        .replace("hostname hub", "hostname spare")
        .replace("10.40.0.1", "10.40.0.2")
        .replace("peer address ipv4 10.40.0.2", "peer address ipv4 10.40.0.1");
    let files =
        [("hub", &first), ("spare", &second)].map(|(name, text)| IosConfigFile { name, text });
    let yaml = yaml_without_comments(&cisco_ios::convert(&files));
    let priorities = yaml.lines().filter_map(|line| line.trim().strip_prefix("priority: "));
    assert_eq!(priorities.collect::<Vec<_>>(), ["99", "100"], "{yaml}");
}
