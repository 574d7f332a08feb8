//! Builds reproducible container image archives without a registry. The archives use the OCI layout
//! and can be read by `ctr images import`, `docker load`, `podman load` and `skopeo`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::files::{self, sha256_hex};
use crate::tar::{Entry, Tree, compress, pack};

/// Fixed creation timestamp, which keeps images reproducible.
const CREATED_AT: &str = "1970-01-01T00:00:00Z";

const INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Contents and configuration of a single-layer container image.
#[derive(Debug, Clone, Default)]
pub struct Image {
    /// Full name with a tag: `docker.io/getvpn/keyserver:0.2.0`.
    pub reference: String,
    /// Files in the image's only layer.
    pub files: Tree,
    /// Command that the container runs.
    pub entry_point: Vec<String>,
    /// UID and GID that the container runs as, such as `65532:65532`.
    pub user: String,
    /// Environment, as `NAME=value`.
    pub environment: Vec<String>,
    /// Labels (`org.opencontainers.image.…`).
    pub labels: BTreeMap<String, String>,
    /// OCI architecture name, such as `arm64`. Defaults to the host's architecture.
    pub architecture: Option<&'static str>,
    /// Whether to gzip the layer. Compression is slow but shrinks release archives to about a
    /// third.
    pub is_compressed: bool,
}

/// Blobs and index entries of one image, ready to be added to an archive.
#[derive(Debug, PartialEq, Eq)]
struct PackedImage {
    blobs: Tree,
    digest: String,
    index_entry: Value,
    /// Entry in `manifest.json`, for tools that only read the legacy `docker save` format.
    docker_manifest: Value,
}

fn index(manifests: &[Value]) -> Result<Vec<u8>> {
    let index =
        json!({ "schemaVersion": 2, "mediaType": INDEX_MEDIA_TYPE, "manifests": manifests });
    Ok(serde_json::to_vec(&index)?)
}

/// Writes `images` to a single archive and returns their manifest digests. Images that share a
/// reference become one image index, with an entry for each architecture.
pub fn write_all(images: &[Image], file: &Path) -> Result<Vec<String>> {
    let packed = images.iter().map(Image::pack).collect::<Result<Vec<_>>>()?;
    let mut by_reference = BTreeMap::<_, Vec<_>>::new();
    for (image, packed) in images.iter().zip(&packed) {
        by_reference.entry(&image.reference).or_default().push(packed.index_entry.clone());
    }
    let layout = br#"{"imageLayoutVersion":"1.0.0"}"#;
    let mut tree = Tree::from([blob("oci-layout", layout.to_vec())]);
    let mut entries = Vec::new();
    for (reference, variants) in by_reference {
        let mut entry = variants[0].clone();
        if variants.len() > 1 {
            let content = index(&variants)?;
            let digest = sha256_hex(&content);
            entry = descriptor(INDEX_MEDIA_TYPE, &content, &digest);
            tree.extend([blob(&format!("blobs/sha256/{digest}"), content)]);
        }
        entry["annotations"] = json!({
            "io.containerd.image.name": reference,
            "org.opencontainers.image.ref.name": reference,
        });
        entries.push(entry);
    }
    tree.extend([blob("index.json", index(&entries)?)]);
    // The format of `docker save` has no image indexes.
    if entries.len() == images.len() {
        let manifests: Vec<_> = packed.iter().map(|image| &image.docker_manifest).collect();
        tree.extend([blob("manifest.json", serde_json::to_vec(&manifests)?)]);
    }
    let mut digests = Vec::new();
    for image in packed {
        digests.push(image.digest);
        tree.extend(image.blobs);
    }
    if let Some(parent) = file.parent() {
        fs::create_dir_all(parent)?;
    }
    files::write_atomic(file, &pack(&tree)?)?;
    Ok(digests)
}

impl Image {
    /// Writes the image to an archive and returns its manifest digest.
    pub fn write(&self, file: &Path) -> Result<String> {
        let digests = write_all(std::slice::from_ref(self), file)?;
        digests.into_iter().next().context("the archive contains no image")
    }

    fn pack(&self) -> Result<PackedImage> {
        let files = pack(&self.files)?;
        let content = sha256_hex(&files);
        let (kind, layer) =
            if self.is_compressed { ("tar+gzip", compress(&files)?) } else { ("tar", files) };
        let architecture = self.architecture.unwrap_or_else(host_architecture);
        let config = serde_json::to_vec(&json!({
            "architecture": architecture,
            "os": "linux",
            "created": CREATED_AT,
            "config": {
                "Entrypoint": self.entry_point,
                "Env": self.environment,
                "User": self.user,
                "WorkingDir": "/",
                "Labels": self.labels,
            },
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{content}")]},
            "history": [{"created": CREATED_AT, "created_by": "cargo xtask images"}],
        }))?;
        let layer_digest = sha256_hex(&layer);
        let config_digest = sha256_hex(&config);
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPE,
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config, &config_digest),
            "layers": [descriptor(&format!("application/vnd.oci.image.layer.v1.{kind}"), &layer, &layer_digest)],
        }))?;
        let manifest_digest = sha256_hex(&manifest);
        let mut index_entry = descriptor(MANIFEST_MEDIA_TYPE, &manifest, &manifest_digest);
        index_entry["platform"] = json!({ "os": "linux", "architecture": architecture });
        let path = |digest: &str| format!("blobs/sha256/{digest}");
        Ok(PackedImage {
            index_entry,
            docker_manifest: json!({
                "Config": path(&config_digest),
                "RepoTags": [self.reference],
                "Layers": [path(&layer_digest)],
            }),
            blobs: Tree::from([
                blob(&path(&config_digest), config),
                blob(&path(&layer_digest), layer),
                blob(&path(&manifest_digest), manifest),
            ]),
            digest: format!("sha256:{manifest_digest}"),
        })
    }
}

fn blob(path: &str, content: Vec<u8>) -> (String, Entry) {
    (path.to_owned(), Entry::File(0o644, content))
}

fn descriptor(kind: &str, content: &[u8], digest: &str) -> Value {
    json!({
        "mediaType": kind,
        "digest": format!("sha256:{digest}"),
        "size": content.len(),
    })
}

/// Returns the OCI name of the host's architecture.
fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image() -> Image {
        Image {
            reference: "docker.io/getvpn/test:1".to_owned(),
            files: Tree::from([("bin/test".to_owned(), Entry::File(0o755, b"test".to_vec()))]),
            entry_point: vec!["/bin/test".to_owned()],
            user: "65532:65532".to_owned(),
            ..Image::default()
        }
    }

    #[test]
    fn architectures_of_one_reference_share_an_index() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let images = ["amd64", "arm64"].map(|it| Image { architecture: Some(it), ..image() });
        write_all(&images, file.path()).expect("an archive");
        let read = |name: &str| -> Value {
            let mut tar = std::process::Command::new("tar");
            let text = processes::run(tar.arg("-xOf").arg(file.path()).arg(name));
            serde_json::from_str(&text.expect("an entry")).expect("JSON")
        };
        let follow = |it: &Value| {
            read(&format!("blobs/{}", it["digest"].as_str().expect("a digest").replace(':', "/")))
        };
        let arm = &follow(&read("index.json")["manifests"][0])["manifests"][1];
        assert_eq!(arm["platform"]["architecture"], "arm64");
        assert_eq!(follow(&follow(arm)["config"])["architecture"], "arm64");
    }

    #[test]
    fn packing_is_reproducible() {
        let mut image = image();
        for is_compressed in [false, true] {
            image.is_compressed = is_compressed;
            assert_eq!(image.pack().expect("packed"), image.pack().expect("packed"));
        }
    }

    #[test]
    fn digest_depends_on_files_user_labels_and_architecture() {
        let first = image().pack().expect("packed").digest;
        let mut others = vec![image(), image(), image(), image()];
        others[0].files.insert("etc/x".to_owned(), Entry::File(0o644, Vec::new()));
        others[1].user = "0:0".to_owned();
        others[2].labels.insert("a".to_owned(), "b".to_owned());
        others[3].architecture = Some("riscv64");
        for other in others {
            assert_ne!(other.pack().expect("packed").digest, first, "{other:?}");
        }
    }
}
