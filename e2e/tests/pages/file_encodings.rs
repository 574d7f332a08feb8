//! Checks that input files parse the same regardless of encoding, line endings, and YAML or JSON
//! syntax.

use std::path::{Path, PathBuf};

use kubectl_getvpn::import::cisco_ios;
use serde_json::{Value, json};
use sites::ca::{Ca, Subject};
use testbed::provision::CaFiles as _;
use testbed::resources::ValidatedManifests;

/// Returns `text` in each encoding that editors commonly use, with the encoding's name.
fn encoding_variants(text: &str) -> [(&'static str, Vec<u8>); 6] {
    let with_bom = format!("\u{feff}{text}");
    let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    let latin = text.chars().map(|it| u8::try_from(it).expect("Latin"));
    [
        ("UTF-8", text.as_bytes().to_vec()),
        ("Latin-1", latin.collect()),
        ("UTF-16", utf16(text, u16::to_le_bytes)),
        ("UTF-16 with BOM", utf16(&with_bom, u16::to_le_bytes)),
        ("big-endian UTF-16 with BOM", utf16(&with_bom, u16::to_be_bytes)),
        ("UTF-8 with BOM", with_bom.into_bytes()),
    ]
}

/// Returns `text` with LF, CRLF and CR line endings, and with trailing whitespace but no final
/// newline.
fn line_ending_variants(text: &str) -> [(&'static str, String); 4] {
    [
        ("LF", text.to_owned()),
        ("CRLF", text.replace('\n', "\r\n")),
        ("CR", text.replace('\n', "\r")),
        ("blanks", text.trim_end().replace('\n', " \t\n")),
    ]
}

/// Converts YAML to JSON. Multiple documents become a Kubernetes `List`.
fn yaml_to_json(yaml: &str) -> String {
    let mut documents: Vec<Value> = serde_saphyr::from_multiple(yaml).expect("YAML");
    let value = match documents.len() {
        1 => documents.remove(0),
        _ => json!({ "apiVersion": "v1", "kind": "List", "items": documents }),
    };
    format!("{value:#}")
}

/// A function that loads a file and returns a description of the parsed content, or an error
/// message.
type Loader = fn(&Path) -> Result<String, String>;

/// A file under test and its loader. `entry_file` is passed to the loader: either `file` itself or
/// a configuration that refers to it.
struct Sample {
    file: PathBuf,
    entry_file: PathBuf,
    load: Loader,
}

fn load_resources(file: &Path) -> Result<String, String> {
    let found = ValidatedManifests::load(&[file.to_owned()]).map_err(|error| error.to_string())?;
    Ok(format!("{:?} {:?} {:?}", found.groups, found.security_associations, found.members))
}

fn load_router_config(file: &Path) -> Result<String, String> {
    let bytes = std::fs::read(file).map_err(|error| error.to_string())?;
    let text = runtime::text::decode_lenient(&bytes);
    let source = cisco_ios::IosConfigFile { name: "router", text: &text };
    Ok(cisco_ios::convert(&[source]).to_yaml())
}

fn load_key_server_config(configuration: &Path) -> Result<String, String> {
    let report = keyserver::process::check_configuration(configuration)
        .map_err(|error| error.to_string())?;
    // Skip the line about free disk space, which varies between runs.
    let lines = report.lines().filter(|line| !line.contains(" are free"));
    Ok(lines.collect())
}

fn load_member_config(configuration: &Path) -> Result<String, String> {
    let config = gm_sidecar_member::config::Config::load(configuration);
    let config = config.map_err(|error| error.to_string())?;
    let groups = gm_sidecar_member::credentials::load_group_settings(&config);
    groups.map_err(|error| error.to_string())?;
    Ok(format!("{config:?}"))
}

const RESOURCES_YAML: &str = "# Köln\napiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: { name: wan }\nspec:\n  groupID: 7\n  description:\n  keyServers: {}\n---\napiVersion: getvpn.dev/v1alpha1\nkind: SecurityAssociation\nmetadata: { name: all }\nspec:\n  groupRef: { name: wan }\n  order: 10\n  rules:\n  - { name: web, action: Deny, protocol: TCP, source: 10.0.0.0/8, destination: 10.0.0.0/8, destinationPorts: [\"443\"] }\n  - { name: all, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8 }\n";
const ROUTER_CONFIG: &str = "! Köln\nhostname ks-1\ncrypto gdoi group WAN\n identity number 7\n server local\n  sa ipsec 1\n   profile P\n   match address ipv4 101\n  address ipv4 10.0.0.1\naccess-list 101 deny tcp any any eq 22\naccess-list 101 permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255\n";
const KEY_SERVER_CONFIG: &str = "# Köln\nname: ks-0\ndataDirectory: data\nsealingKeyFile: sealing.key\nidentity: { type: FQDN, value: ks.example }\nike: { addresses: [127.0.0.1] }\nauthentication:\n  preSharedKeysFile: psk.yaml\n  certificate: { chainFile: own.pem, keyFile: own.key, trustFile: ca.pem }\ncooperative:\n  listen: \"127.0.0.1:9443\"\n  tls: { certificateFile: own.pem, keyFile: own.key, trustFile: ca.pem }\n  initialMembers: [{ name: ks-0, address: \"127.0.0.1:9443\" }]\nadmin:\n  listen: \"127.0.0.1:9444\"\n  readers:\n  tls: { certificateFile: own.pem, keyFile: own.key, clientTrustFile: ca.pem }\n";
const MEMBER_CONFIG: &str = "# Köln\nname: edge\ninterfaces: [eth0]\nidentity: { type: FQDN, value: edge.example }\nallowClear:\ngroups:\n- groupID: 7\n  keyServers: [\"127.0.0.1:848\"]\n  keyServerIdentities: [{ type: FQDN, value: ks.example }]\n  authentication: { preSharedKeyFile: psk.key }\n- groupID: 8\n  keyServers: [\"127.0.0.1:848\"]\n  keyServerIdentities: [{ type: FQDN, value: ks.example }]\n  authentication: { certificate: { chainFile: own.pem, keyFile: own.key, trustFile: ca.pem } }\n";

/// Writes one sample of each kind of input file to `directory`.
fn write_samples(directory: &Path) -> Vec<Sample> {
    let ca = Ca::for_lab("authority").expect("a CA");
    let subject = Subject::in_lab("own", &["ks-0", "ks.example", "edge.example", "127.0.0.1"]);
    let issued =
        ca.issue_to_files(&subject, &directory.join("own.pem"), &directory.join("own.key"));
    issued.expect("a certificate");
    let key = "0c".repeat(32);
    for (name, text) in [
        ("ca.pem", ca.certificate.to_pem().as_str()),
        ("sealing.key", &key),
        ("psk.key", &key),
        (
            "psk.yaml",
            &format!("# Köln\n- identity: {{ type: FQDN, value: edge.example }}\n  key: {key}\n"),
        ),
        ("wan.yaml", RESOURCES_YAML),
        ("router.cfg", ROUTER_CONFIG),
        ("keyserver.yaml", KEY_SERVER_CONFIG),
        ("gm.yaml", MEMBER_CONFIG),
    ] {
        std::fs::write(directory.join(name), text).expect("written");
    }
    let samples_for = |entry_name: &str, load: Loader, files: &[&str]| {
        let files = files.iter().map(|file| Sample {
            file: directory.join(file),
            entry_file: directory.join(entry_name),
            load,
        });
        files.collect::<Vec<_>>()
    };
    let pem = ["own.pem", "own.key", "ca.pem"];
    [
        samples_for("wan.yaml", load_resources, &["wan.yaml"]),
        samples_for("router.cfg", load_router_config, &["router.cfg"]),
        samples_for(
            "keyserver.yaml",
            load_key_server_config,
            &["keyserver.yaml", "psk.yaml", "sealing.key"],
        ),
        samples_for("keyserver.yaml", load_key_server_config, &pem),
        samples_for("gm.yaml", load_member_config, &["gm.yaml", "psk.key"]),
        samples_for("gm.yaml", load_member_config, &pem),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[test]
fn files_parse_identically_in_every_encoding_line_ending_and_syntax() {
    let directory = tempfile::tempdir().expect("a directory");
    for sample in write_samples(directory.path()) {
        let Sample { file, entry_file, load } = &sample;
        let text = std::fs::read_to_string(file).expect("written");
        let expected =
            load(entry_file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert!(!expected.is_empty(), "{}", file.display());
        let mut texts = vec![("as written", text.clone())];
        if file.extension().is_some_and(|it| it == "yaml") {
            texts.push(("JSON", yaml_to_json(&text)));
        }
        for (notation, text) in &texts {
            for (line_ending, text) in line_ending_variants(text) {
                for (encoding, bytes) in encoding_variants(&text) {
                    std::fs::write(file, bytes).expect("written");
                    let file = file.display();
                    let variant = format!("{file}: {notation}, {line_ending}, {encoding}");
                    assert_eq!(load(entry_file).as_ref(), Ok(&expected), "{variant}");
                }
            }
        }
        std::fs::write(file, text).expect("written");
    }
}
