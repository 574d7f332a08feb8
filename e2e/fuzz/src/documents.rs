//! Targets for certificates, admission reviews and files that users write.

use std::path::Path;
use std::sync::LazyLock;

use gikev2::crypto::{TrustAnchors, certificate};
use kubectl_getvpn::import::cisco_ios::{self, IosConfigFile, MigrationAddresses};
use operator_core::pods::injection::{
    InjectionTemplate, ResourceIndex, TunDeviceSource, decide_injection,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, SigningKey,
};
use serde_json::json;

fn read_examples(directory: &str) -> Vec<Vec<u8>> {
    let entries = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(directory)
        .read_dir()
        .expect("examples");
    entries.flatten().flat_map(|entry| std::fs::read(entry.path())).collect()
}

/// A fixed Ed25519 key, and a leaf, intermediate and root certificate that all use it.
static PKI: LazyLock<(KeyPair, [rcgen::Certificate; 3])> = LazyLock::new(|| {
    let der = hex::decode("302e020100300506032b657004220420".to_owned() + &"07".repeat(32));
    let key = KeyPair::try_from(der.expect("hexadecimal")).expect("a key");
    let params = ["m.example.com", "intermediate", "root"].map(|name| {
        let mut params =
            CertificateParams::new([name.to_owned(), "192.0.2.1".to_owned()]).expect("names");
        params.distinguished_name.push(DnType::CommonName, name);
        if !name.contains('.') {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
            params.subject_alt_names.clear();
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("example.com".to_owned())],
                excluded_subtrees: vec![GeneralSubtree::DnsName("x.example.com".to_owned())],
            });
        }
        params
    });
    let chain = [(0, 1), (1, 2), (2, 2)].map(|(subject, issuer)| {
        params[subject]
            .signed_by(&key, &Issuer::from_params(&params[issuer], &key))
            .expect("signed")
    });
    (key, chain)
});

/// Signs a mutated certificate again, so that validation continues beyond the signature check.
fn sign_again(der: &mut [u8]) -> Option<()> {
    // The outer header has 4 bytes. The algorithm and the header of the signature have 10.
    let (head, signature) = der.split_last_chunk_mut::<64>()?;
    signature.copy_from_slice(&PKI.0.sign(head.get(4..head.len().checked_sub(10)?)?).ok()?);
    Some(())
}

pub(crate) fn certificate(input: &[u8]) {
    let [position @ 0..=2, der @ ..] = input else {
        let _ = runtime::pem::parse_certificates(input, "file");
        let _ = runtime::pem::parse_private_key(input, "file");
        return;
    };
    let mut chain = PKI.1.each_ref().map(|it| it.der().to_vec());
    chain[usize::from(*position)] = der.to_vec();
    sign_again(&mut chain[usize::from(*position)]);
    let [leaf, intermediate, root] = chain;
    let verified = TrustAnchors::new([root])
        .and_then(|anchors| anchors.verify_chain(&[&leaf, &intermediate], 1_800_000_000));
    // Subjects and errors are logged.
    for result in [verified.map(|peer| peer.subject().to_owned()), certificate::parse_subject(der)]
    {
        let text = result.unwrap_or_else(|error| error.to_string());
        assert!(!text.contains(char::is_control), "{text:?}");
    }
}

pub(crate) fn certificate_seeds() -> Vec<Vec<u8>> {
    let pem = PKI.1[0].pem() + &PKI.0.serialize_pem();
    (0..)
        .zip(&PKI.1)
        .map(|(position, it)| [&[position], &it.der()[..]].concat())
        .chain([pem.into_bytes()])
        .collect()
}

pub(crate) fn admission(input: &[u8]) {
    static RESOURCES: LazyLock<crds::Manifests> = LazyLock::new(|| {
        let members = ["Sidecar", "Node"].map(|placement| json!({
            "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": {"name": placement.to_lowercase()},
            "spec": {"groupRef": {"name": "wan"}, "placement": placement, "podSelector": {"matchLabels": {"app": placement}}},
        }));
        let group = "{apiVersion: getvpn.dev/v1alpha1, kind: GetVpnGroup, metadata: {name: wan}, spec: {groupID: 1, keyServers: {}}}";
        crds::load("resources", &format!("{group}\n---\n{}\n---\n{}", members[0], members[1]))
            .expect("valid")
    });
    let Ok(review) = operator::webhook::admission_review::parse(input) else {
        return;
    };
    let template = InjectionTemplate {
        image: "sidecar".to_owned(),
        image_pull_policy: "Never".to_owned(),
        version: "1".to_owned(),
        tun: TunDeviceSource::HostPath,
        selinux_type: None,
        resources: Default::default(),
        traces: None,
        node_agents: true,
        node_selector: Default::default(),
        operator: None,
    };
    let index =
        ResourceIndex::new(&RESOURCES.groups, &RESOURCES.security_associations, &RESOURCES.members);
    let _ = decide_injection(&review["request"]["object"], &index, &template);
}

pub(crate) fn admission_seeds() -> Vec<Vec<u8>> {
    let review = |app| {
        json!({"request": {"uid": "u", "namespace": "default", "operation": "CREATE", "object": {
            "metadata": {"name": "p", "labels": {"app": app}, "annotations": {"getvpn.dev/group-members": ""}},
            "spec": {
                "hostNetwork": false, "volumes": [{"name": "data"}], "initContainers": [{"name": "istio-init"}],
                "containers": [{"name": "main", "ports": [{"containerPort": 80}], "resources": {"limits": {"memory": "1Gi"}}}],
            },
        }}})
    };
    ["Sidecar", "Node"].map(|app| review(app).to_string().into_bytes()).into()
}

pub(crate) fn manifest(input: &[u8]) {
    let Ok(text) = runtime::text::decode(input) else {
        return;
    };
    match crds::load("file", &text) {
        Ok(all) => drop(operator_core::resources::namespace::validate_resources(
            &all.groups,
            &all.security_associations,
            &all.members,
        )),
        Err(errors) => {
            assert!(!errors.to_string().lines().any(|line| line.contains(char::is_control)))
        }
    }
}

pub(crate) fn manifest_seeds() -> Vec<Vec<u8>> {
    let remove_comments = |file: Vec<u8>| {
        let lines = file
            .split_inclusive(|it| *it == b'\n')
            .filter(|line| !line.trim_ascii().starts_with(b"#"));
        lines.flatten().copied().collect()
    };
    read_examples("examples").into_iter().map(remove_comments).collect()
}

pub(crate) fn ios(input: &[u8]) {
    let text = runtime::text::decode_lenient(input);
    let sources = [IosConfigFile { name: "router.cfg", text: &text }];
    if input.len().is_multiple_of(2) {
        let yaml = cisco_ios::convert(&sources).to_yaml();
        assert!(!yaml.lines().any(|line| line.contains(char::is_control)));
    } else {
        let addresses =
            MigrationAddresses { key_servers: vec![[192, 0, 2, 1].into()], routers: Vec::new() };
        let _ = cisco_ios::convert_for_router_migration(&sources, &addresses);
    }
}

pub(crate) fn ios_seeds() -> Vec<Vec<u8>> {
    read_examples("kubectl-getvpn/tests/cisco_ios/configurations")
}
