//! Checks that input files parse the same regardless of encoding, line endings, and YAML or JSON
//! syntax.

use std::path::{Path, PathBuf};

use kubectl_getvpn::import::cisco_ios;
use serde_json::{Value, json};
use testbed::provision::certificates::{Authority, Subject};
use testbed::resources::Resources;

/// Returns `text` in each encoding that editors commonly use, with the encoding's name.
fn saved(text: &str) -> [(&'static str, Vec<u8>); 6] {
    let marked = format!("\u{feff}{text}");
    let wide = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    let latin = text.chars().map(|it| u8::try_from(it).expect("Latin"));
    [
        ("UTF-8", text.as_bytes().to_vec()),
        ("Latin-1", latin.collect()),
        ("UTF-16", wide(text, u16::to_le_bytes)),
        ("UTF-16 with BOM", wide(&marked, u16::to_le_bytes)),
        (
            "big-endian UTF-16 with BOM",
            wide(&marked, u16::to_be_bytes),
        ),
        ("UTF-8 with BOM", marked.into_bytes()),
    ]
}

/// Returns `text` with LF, CRLF and CR line endings, and with trailing whitespace but no final
/// newline.
fn typed(text: &str) -> [(&'static str, String); 4] {
    [
        ("LF", text.to_owned()),
        ("CRLF", text.replace('\n', "\r\n")),
        ("CR", text.replace('\n', "\r")),
        ("blanks", text.trim_end().replace('\n', " \t\n")),
    ]
}

/// Converts YAML to JSON. Multiple documents become a Kubernetes `List`.
fn as_json(yaml: &str) -> String {
    let mut documents: Vec<Value> = serde_saphyr::from_multiple(yaml).expect("YAML");
    let value = match documents.len() {
        1 => documents.remove(0),
        _ => json!({ "apiVersion": "v1", "kind": "List", "items": documents }),
    };
    format!("{value:#}")
}

/// A function that loads a file and returns a description of the parsed content, or an error
/// message.
type Read = fn(&Path) -> Result<String, String>;

/// A file under test and its loader. `entry_file` is passed to the loader: either `file` itself or
/// a configuration that refers to it.
struct Sample {
    file: PathBuf,
    read_by: PathBuf,
    read: Read,
}

fn resources(file: &Path) -> Result<String, String> {
    let found = Resources::load(&[file.to_owned()]).map_err(|error| error.to_string())?;
    Ok(format!(
        "{:?} {:?} {:?}",
        found.groups, found.security_associations, found.members
    ))
}

fn router(file: &Path) -> Result<String, String> {
    let octets = std::fs::read(file).map_err(|error| error.to_string())?;
    let text = runtime::text::decode_ascii(&octets);
    let source = cisco_ios::Source {
        name: "router",
        text: &text,
    };
    Ok(cisco_ios::convert(&[source]).yaml())
}

fn key_server(configuration: &Path) -> Result<String, String> {
    let said = keyserver::process::check(configuration).map_err(|error| error.to_string())?;
    // Skip the line about free disk space, which varies between runs.
    let lines = said.lines().filter(|line| !line.contains(" are free"));
    Ok(lines.collect())
}

fn member(configuration: &Path) -> Result<String, String> {
    let config = gm_sidecar::config::Config::load(configuration);
    let config = config.map_err(|error| error.to_string())?;
    let groups = gm_sidecar::credentials::group_settings(&config);
    groups.map_err(|error| error.to_string())?;
    Ok(format!("{config:?}"))
}

const RESOURCES: &str = "# Köln\napiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: { name: wan }\nspec:\n  groupID: 7\n  description:\n  keyServers: {}\n---\napiVersion: getvpn.dev/v1alpha1\nkind: SecurityAssociation\nmetadata: { name: all }\nspec:\n  groupRef: { name: wan }\n  order: 10\n  rules:\n  - { name: web, action: Deny, protocol: TCP, source: 10.0.0.0/8, destination: 10.0.0.0/8, destinationPorts: [\"443\"] }\n  - { name: all, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8 }\n";
const ROUTER: &str = "! Köln\nhostname ks-1\ncrypto gdoi group WAN\n identity number 7\n server local\n  sa ipsec 1\n   profile P\n   match address ipv4 101\n  address ipv4 10.0.0.1\naccess-list 101 deny tcp any any eq 22\naccess-list 101 permit ip 10.0.0.0 0.255.255.255 10.0.0.0 0.255.255.255\n";
const KEY_SERVER: &str = "# Köln\nname: ks-0\ndataDirectory: data\nsealingKeyFile: sealing.key\nidentity: { type: FQDN, value: ks.example }\nike: { addresses: [127.0.0.1] }\nauthentication:\n  preSharedKeysFile: psk.yaml\n  certificate: { chainFile: own.pem, keyFile: own.key, trustFile: ca.pem }\ncooperative:\n  listen: \"127.0.0.1:9443\"\n  tls: { certificateFile: own.pem, keyFile: own.key, trustFile: ca.pem }\n  initialMembers: [{ name: ks-0, address: \"127.0.0.1:9443\" }]\nadmin:\n  listen: \"127.0.0.1:9444\"\n  readers:\n  tls: { certificateFile: own.pem, keyFile: own.key, clientTrustFile: ca.pem }\n";
const MEMBER: &str = "# Köln\nname: edge\ninterfaces: [eth0]\nidentity: { type: FQDN, value: edge.example }\nallowClear:\ngroups:\n- groupID: 7\n  keyServers: [\"127.0.0.1:848\"]\n  keyServerIdentities: [{ type: FQDN, value: ks.example }]\n  authentication: { preSharedKeyFile: psk.key }\n- groupID: 8\n  keyServers: [\"127.0.0.1:848\"]\n  keyServerIdentities: [{ type: FQDN, value: ks.example }]\n  authentication: { certificate: { chainFile: own.pem, keyFile: own.key, trustFile: ca.pem } }\n";

/// Writes one sample of each kind of input file to `directory`.
fn samples(home: &Path) -> Vec<Sample> {
    let authority = Authority::new("authority").expect("a CA");
    let names = ["ks-0", "ks.example", "edge.example"].map(str::to_owned);
    let subject = Subject {
        common_name: "own".to_owned(),
        dns_names: names.to_vec(),
        addresses: vec!["127.0.0.1".parse().expect("an address")],
    };
    let issued = authority.issue(&subject, &home.join("own.pem"), &home.join("own.key"));
    issued.expect("a certificate");
    let key = "0c".repeat(32);
    for (name, text) in [
        ("ca.pem", authority.certificate()),
        ("sealing.key", &key),
        ("psk.key", &key),
        (
            "psk.yaml",
            &format!("# Köln\n- identity: {{ type: FQDN, value: edge.example }}\n  key: {key}\n"),
        ),
        ("wan.yaml", RESOURCES),
        ("router.cfg", ROUTER),
        ("keyserver.yaml", KEY_SERVER),
        ("gm.yaml", MEMBER),
    ] {
        std::fs::write(home.join(name), text).expect("written");
    }
    let read_by = |reader: &str, read: Read, files: &[&str]| {
        let files = files.iter().map(|file| Sample {
            file: home.join(file),
            read_by: home.join(reader),
            read,
        });
        Vec::from_iter(files)
    };
    let pem = ["own.pem", "own.key", "ca.pem"];
    [
        read_by("wan.yaml", resources, &["wan.yaml"]),
        read_by("router.cfg", router, &["router.cfg"]),
        read_by(
            "keyserver.yaml",
            key_server,
            &["keyserver.yaml", "psk.yaml", "sealing.key"],
        ),
        read_by("keyserver.yaml", key_server, &pem),
        read_by("gm.yaml", member, &["gm.yaml", "psk.key"]),
        read_by("gm.yaml", member, &pem),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[test]
fn no_encoding_line_end_or_notation_changes_what_a_file_says() {
    let home = tempfile::tempdir().expect("a directory");
    for sample in samples(home.path()) {
        let Sample {
            file,
            read_by,
            read,
        } = &sample;
        let text = std::fs::read_to_string(file).expect("written");
        let meant = read(read_by).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert!(!meant.is_empty(), "{}", file.display());
        let mut texts = vec![("as written", text.clone())];
        if file.extension().is_some_and(|it| it == "yaml") {
            texts.push(("JSON", as_json(&text)));
        }
        for (notation, text) in &texts {
            for (ends, text) in typed(text) {
                for (encoding, octets) in saved(&text) {
                    std::fs::write(file, octets).expect("written");
                    let file = file.display();
                    let form = format!("{file}: {notation}, {ends}, {encoding}");
                    assert_eq!(read(read_by).as_ref(), Ok(&meant), "{form}");
                }
            }
        }
        std::fs::write(file, text).expect("written");
    }
}
