//! Loads the keys, certificates and identities that the configuration references.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use gikev2::Secret;
use gikev2::crypto::signature::PrivateKey;
use gikev2::crypto::{CertificateError, TrustAnchors};
use gikev2::exchange::authentication::{CertificateCredentials, Credentials};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::initiator::NatTraversal;
use gikev2::wire::{IdType, Identification};
use gm_core::member::{GdoiIdentities, GroupSettings, Protocol, RetryTiming};
use runtime::pem;
use zeroize::Zeroizing;

use crate::config::{
    self, CertificateFiles, Config, ConfigError, GroupConfig, IdentityConfig, IdentityKind,
    KeyProtocol, build_selectors, parse_ike_proposals,
};

/// Minimum length of a pre-shared key, in bytes.
const MIN_PSK_LEN: usize = 16;

/// Loads the settings and credential files of every group in `config`. Errors: Returns a
/// [`ConfigError`] for the first unusable file.
pub fn load_group_settings(config: &Config) -> Result<Vec<GroupSettings>, ConfigError> {
    config.groups.iter().map(|group| load_group(config, group)).collect()
}

/// Verifies the member's own certificates against its trust anchors. Returns a `(group ID, error)`
/// pair for each failure. `unix_time` is in seconds.
///
/// Callers should only warn about a failure, because the key server might trust additional CAs.
pub fn collect_certificate_warnings(
    groups: &[GroupSettings],
    unix_time: u64,
) -> Vec<(u32, CertificateError)> {
    let validate = |group: &GroupSettings| match &group.credentials {
        Credentials::Certificate(own) => {
            let error = own.verify_own_chain(unix_time).err()?;
            Some((group.group_id, error))
        }
        Credentials::PreSharedKey(_) => None,
    };
    groups.iter().filter_map(validate).collect()
}

fn load_group(config: &Config, group: &GroupConfig) -> Result<GroupSettings, ConfigError> {
    let authentication = &group.authentication;
    let configured_identity = group.identity.as_ref().unwrap_or(&config.identity);
    let mut identity = to_identification(configured_identity);
    let mut gdoi_certificate = None;
    let credentials = match (&authentication.pre_shared_key_file, &authentication.certificate) {
        (_, Some(files)) => {
            let (own, key) = load_certificate_credentials(config, files)?;
            let chain_file = config.resolve_path(&files.chain_file);
            let unusable = |error: &dyn Display| ConfigError::new(&chain_file, error);
            if configured_identity.kind == IdentityKind::DistinguishedName {
                identity = own.distinguished_name().map_err(|error| unusable(&error))?;
            }
            own.check_identity(&identity).map_err(|error| unusable(&error))?;
            if group.protocol == KeyProtocol::Gdoi {
                let result = gdoi::phase1::Credentials::new(identity.clone(), &own, key.as_bytes());
                let problem = "GDOI needs an RSA key of at least 2048 bits";
                let unusable = |_| ConfigError::new(&config.resolve_path(&files.key_file), problem);
                gdoi_certificate = Some(result.map_err(unusable)?);
            }
            Credentials::Certificate(own)
        }
        (Some(file), None) => load_pre_shared_key(&config.resolve_path(file))?,
        (None, None) => {
            // Return an error instead of panicking. Validation should already have rejected a
            // configuration without credentials.
            let problem = "no pre-shared key or certificate is configured";
            return Err(ConfigError::new(&config.base, problem));
        }
    };
    let mut timing = RetryTiming::default();
    if group.scope.is_some() {
        // The other cluster learns of a new namespace a moment after this one.
        timing.retry_unauthorized = timing.jitter;
    }
    Ok(GroupSettings {
        group_id: group.group_id,
        protocol: build_protocol_settings(group),
        key_servers: group.key_servers.clone(),
        identity,
        key_server_identities: group
            .key_server_identities
            .iter()
            .map(to_identity_pattern)
            .collect(),
        credentials,
        gdoi_certificate,
        proposals: parse_ike_proposals(group)
            .map_err(|problem| ConfigError::new(&config.base, problem))?,
        nat_traversal: match group.nat_traversal {
            config::NatTraversal::Auto => NatTraversal::Auto,
            config::NatTraversal::Required => NatTraversal::Required,
            config::NatTraversal::Disabled => NatTraversal::Disabled,
        },
        bypass: build_selectors(&group.bypass),
        direction: group.direction,
        queues: config.queue_count(),
        timing,
        scope: group.scope.clone(),
    })
}

fn build_protocol_settings(group: &GroupConfig) -> Protocol {
    match group.protocol {
        KeyProtocol::GIkev2 => Protocol::GIkev2,
        KeyProtocol::Gdoi => Protocol::Gdoi(GdoiIdentities {
            group: match group.group_address {
                Some(address) => Identification::from_ip_address(address.into()),
                None => Identification::from_group_id(group.group_id),
            },
            member: group.identity.as_ref().map(to_identification),
            key_servers: group.key_server_identities.iter().map(to_identification).collect(),
        }),
    }
}

fn to_ike_id_type(kind: IdentityKind) -> IdType {
    match kind {
        IdentityKind::Fqdn => IdType::FQDN,
        IdentityKind::KeyId => IdType::KEY_ID,
        IdentityKind::DistinguishedName => IdType::DER_ASN1_DN,
    }
}

fn to_identification(identity: &IdentityConfig) -> Identification {
    Identification::new(to_ike_id_type(identity.kind), identity.value.as_bytes())
}

fn to_identity_pattern(identity: &IdentityConfig) -> IdentityPattern {
    IdentityPattern::new(to_ike_id_type(identity.kind), identity.value.as_bytes())
}

fn load_pre_shared_key(path: &Path) -> Result<Credentials, ConfigError> {
    let text = config::read_text_file(path)?;
    let digits: Zeroizing<String> = Zeroizing::new(text.split_whitespace().collect());
    let bytes = hex::decode(digits.as_bytes())
        .map(Zeroizing::new)
        .map_err(|_| ConfigError::new(path, "must hold hexadecimal digits only"))?;
    if bytes.len() < MIN_PSK_LEN {
        let found = bytes.len() * 2;
        let min_digits = MIN_PSK_LEN * 2;
        let problem = format!(
            "holds {found} hexadecimal digits; a pre-shared key needs at least {min_digits}"
        );
        return Err(ConfigError::new(path, problem));
    }
    Ok(Credentials::PreSharedKey(Secret::from_slice(&bytes)))
}

/// Loads the certificate credentials. Also returns the DER-encoded private key.
fn load_certificate_credentials(
    config: &Config,
    files: &CertificateFiles,
) -> Result<(CertificateCredentials, Secret), ConfigError> {
    let chain = load_certificates(&config.resolve_path(&files.chain_file))?;
    let key_file = config.resolve_path(&files.key_file);
    let unusable_key = |error: &dyn Display| ConfigError::new(&key_file, error);
    let key = pem::read_private_key(&key_file).map_err(|error| unusable_key(&error))?;
    let key = Secret::from_slice(Zeroizing::new(key).secret_der());
    let signer = PrivateKey::from_der(key.as_bytes()).map_err(|error| unusable_key(&error))?;
    let trust_file = config.resolve_path(&files.trust_file);
    let unusable_trust = |error: &dyn Display| ConfigError::new(&trust_file, error);
    let crls = pem::read_revocation_lists(&trust_file).map_err(|error| unusable_trust(&error))?;
    let trust_anchors = TrustAnchors::new(load_certificates(&trust_file)?)
        .and_then(|anchors| anchors.with_revocation_lists(crls.iter().map(|it| it.to_vec())))
        .map_err(|error| unusable_trust(&error))?;
    let own = CertificateCredentials {
        chain,
        signer: Arc::new(signer),
        trust_anchors: Arc::new(trust_anchors),
    };
    Ok((own, key))
}

fn load_certificates(path: &Path) -> Result<Vec<Vec<u8>>, ConfigError> {
    let found = pem::read_certificates(path);
    let found = found.map_err(|error| ConfigError::new(path, error))?;
    Ok(found.iter().map(|it| it.to_vec()).collect())
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    #[test]
    fn rejects_short_or_non_hex_pre_shared_key() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("psk.key");
        std::fs::write(&path, "00112233\n").expect("temporary file");
        let error = load_pre_shared_key(&path).err().expect("too short");
        assert_eq!(
            error.to_string(),
            format!(
                "{}: holds 8 hexadecimal digits; a pre-shared key needs at least 32",
                path.display()
            )
        );
        std::fs::write(&path, "not a key").expect("temporary file");
        let error = load_pre_shared_key(&path).err().expect("no key");
        assert!(error.to_string().ends_with("must hold hexadecimal digits only"));
    }

    #[test]
    fn group_identity_overrides_member_identity() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let file = directory.path().join("gm.yaml");
        std::fs::write(directory.path().join("psk.key"), "0b".repeat(32)).expect("written");
        let group = |number: u8, more: &str| {
            format!(
                "- groupID: {number}
  keyServers: [\"192.0.2.1:848\"]
  keyServerIdentities: [{{ type: FQDN, value: \"*.keyserver.getvpn\" }}]
  authentication: {{ preSharedKeyFile: psk.key }}
{more}"
            )
        };
        let groups = group(1, "") + &group(2, "  identity: { type: FQDN, value: edge.example }\n");
        let text = format!(
            "name: edge
interfaces: [eth0]
identity: {{ type: KeyID, value: edge }}
groups:
{groups}"
        );
        std::fs::write(&file, text).expect("written");
        let config = Config::load(&file).expect("valid");
        let groups = load_group_settings(&config).expect("credentials");
        assert_eq!(groups[0].identity, Identification::from_key_id(b"edge"));
        assert_eq!(groups[1].identity, Identification::from_fqdn("edge.example"));
    }

    #[test]
    fn rejects_mismatched_certificate_and_warns_about_expired_certificate() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let home = directory.path();
        let write =
            |name: &str, text: &str| std::fs::write(home.join(name), text).expect("written");
        let text = "name: edge
interfaces: [eth0]
identity: { type: FQDN, value: edge.example }
groups:
- groupID: 7
  keyServers: [\"192.0.2.1:848\"]
  keyServerIdentities: [{ type: FQDN, value: ks.example }]
  authentication: { certificate: { chainFile: chain.pem, keyFile: own.key, trustFile: trust.pem } }
";
        // Write UTF-16 with a BOM, as PowerShell does.
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes);
        let with_bom: Vec<u8> = [0xff, 0xfe].into_iter().chain(utf16).collect();
        std::fs::write(home.join("gm.yaml"), with_bom).expect("written");
        let key = KeyPair::generate().expect("a key");
        let issue = |name: &str, last_year: i32| {
            let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            params.self_signed(&key).expect("a certificate").pem()
        };
        write("own.key", &key.serialize_pem());
        let config = Config::load(&home.join("gm.yaml")).expect("valid");
        let doubts = |certificate: &str, trust: &str| {
            write("chain.pem", certificate);
            write("trust.pem", trust);
            // The timestamp is 2027-01-15.
            load_group_settings(&config)
                .map(|groups| collect_certificate_warnings(&groups, 1_800_000_000))
        };
        let good = issue("edge.example", 2030);
        assert!(doubts(&good, &good).expect("usable").is_empty());
        write("gdoi.yaml", &format!("{text}  protocol: GDOI\n"));
        let by_gdoi = Config::load(&home.join("gdoi.yaml"));
        let error = load_group_settings(&by_gdoi.expect("valid")).err().expect("no RSA key");
        assert!(error.to_string().contains("own.key: GDOI needs an RSA key"));
        let expired = doubts(&issue("edge.example", 2026), &good).expect("renewable");
        assert!(matches!(&expired[..], [(7, error)] if error.is_validity_period_error()));
        let error = doubts(&issue("web.example", 2030), &good).expect_err("another name");
        let error = error.to_string();
        assert!(error.contains("chain.pem: ") && error.contains("is a CA certificate"), "{error}");
    }
}
