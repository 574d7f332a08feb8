//! The plugin's place on the node: its program beside the other network plugins, and a configuration that comes before theirs.
//!
//! That is a copy of the one that would count, with our plugin at its end. Many a network plugin writes its own file again when the
//! node starts, before the agent runs: an entry in there would be gone just when pods start.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::plugin::{ANNOTATIONS, NAME};

/// Endings of the files that container runtimes read; the first file by name counts.
const ENDINGS: [&str; 3] = ["conflist", "conf", "json"];
/// Our file.
const OWN: &str = "00-getvpn.conflist";

/// Where a node's network plugins are.
#[derive(Clone, Debug)]
pub(super) struct Chain {
    /// Directory of their configurations.
    pub(super) configurations: PathBuf,
    /// Directory of their programs.
    pub(super) programs: PathBuf,
}

impl Chain {
    /// Puts program and configuration in their place, unless they are there. After a failure an earlier configuration stays.
    pub(super) fn install(&self) -> Result<(), String> {
        let original = self.original()?;
        let text = fs::read(&original).map_err(|error| fault(&original, &error))?;
        let entry = json!({
            "type": NAME,
            "capabilities": { ANNOTATIONS: true },
            "copyOf": runtime::tls::fingerprint(&text),
        });
        let own = self.configurations.join(OWN);
        let present = fs::read(&own).ok().and_then(|it| plugins(&it).ok());
        // With whatever others have added to it since, as those of service meshes do.
        if present.is_some_and(|(_, plugins)| plugins.contains(&entry)) {
            return self.install_program();
        }
        let (mut list, mut plugins) = plugins(&text).map_err(|error| fault(&original, &error))?;
        let is_multus = |it: &Value| {
            it["type"]
                .as_str()
                .is_some_and(|it| it.starts_with("multus"))
        };
        if plugins.iter().any(is_multus) {
            let cause = "Multus would take our copy for the network it calls; use sidecars";
            return Err(fault(&original, &cause));
        }
        // The runtime finds the original's programs. Where they are missing, it would not find ours, and no pod would start.
        // A symbolic link may lead out of the directory that this container sees.
        let is_missing = |name: &&str| fs::symlink_metadata(self.programs.join(name)).is_err();
        if let Some(name) = plugins
            .iter()
            .filter_map(|it| it["type"].as_str())
            .find(is_missing)
        {
            let cause = format!(
                "its plugin `{name}` is not in the directory `nodeAgent.networkPlugins`; set that to the runtime's CNI directory"
            );
            return Err(fault(&original, &cause));
        }
        self.install_program()?;
        plugins.push(entry);
        list["plugins"] = plugins.into();
        replace(&own, format!("{list:#}\n").as_bytes(), 0o600)
    }

    fn install_program(&self) -> Result<(), String> {
        let program =
            fs::read("/proc/self/exe").map_err(|error| format!("own program: {error}"))?;
        let place = self.programs.join(NAME);
        if fs::read(&place).ok().as_ref() == Some(&program) {
            return Ok(());
        }
        replace(&place, &program, 0o755)
    }

    /// Returns whether our configuration is there now.
    pub(super) fn is_configured(&self) -> bool {
        self.configurations.join(OWN).exists()
    }

    /// Takes both away.
    pub(super) fn remove(&self) -> Result<(), String> {
        let own = [self.configurations.join(OWN), self.programs.join(NAME)];
        own.iter().try_for_each(|path| match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(fault(path, &error)),
            _ => Ok(()),
        })
    }

    /// The file that would count without ours.
    fn original(&self) -> Result<PathBuf, String> {
        let directory = &self.configurations;
        let own = directory.join(OWN);
        let entries = fs::read_dir(directory).map_err(|error| fault(directory, &error))?;
        let counts = |path: &PathBuf| {
            let ending = path.extension().and_then(|it| it.to_str());
            *path != own && ending.is_some_and(|ending| ENDINGS.contains(&ending))
        };
        let paths = entries.flatten().map(|entry| entry.path());
        match paths.filter(counts).min() {
            Some(first) if first > own => Ok(first),
            Some(first) => Err(fault(
                &first,
                &format!("comes before {OWN}; give it a later name"),
            )),
            None => Err(fault(directory, &"no network plugin is configured yet")),
        }
    }
}

/// A configuration as a list without its plugins, and these; also one that is for a single plugin.
fn plugins(text: &[u8]) -> Result<(Value, Vec<Value>), String> {
    let mut list: Value = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    if list["type"].is_string() {
        let head = json!({ "cniVersion": list["cniVersion"], "name": list["name"] });
        return Ok((head, vec![list]));
    }
    match list.get_mut("plugins").map(Value::take) {
        Some(Value::Array(plugins)) => Ok((list, plugins)),
        _ => Err("there is neither a `type` nor `plugins`".to_owned()),
    }
}

/// Readers see the old file or the new one, never a part, also after a loss of power.
fn replace(path: &Path, octets: &[u8], mode: u32) -> Result<(), String> {
    // No runtime reads a file with this ending.
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    let written = fs::write(&new, octets)
        .and_then(|()| fs::set_permissions(&new, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::File::open(&new)?.sync_all())
        .and_then(|()| fs::rename(&new, path));
    written.map_err(|error| fault(path, &error))
}

fn fault(path: &Path, error: &impl ToString) -> String {
    format!("{}: {}", path.display(), error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        _place: tempfile::TempDir,
        chain: Chain,
    }

    impl Node {
        fn new() -> Self {
            let place = tempfile::tempdir().expect("a directory");
            let chain = Chain {
                configurations: place.path().join("net.d"),
                programs: place.path().join("bin"),
            };
            for directory in [&chain.configurations, &chain.programs] {
                fs::create_dir(directory).expect("made");
            }
            for name in ["bridge", "portmap", "ptp"] {
                fs::write(chain.programs.join(name), "").expect("written");
            }
            Self {
                _place: place,
                chain,
            }
        }

        fn write(&self, name: &str, content: &Value) {
            let path = self.chain.configurations.join(name);
            fs::write(path, content.to_string()).expect("written");
        }

        fn read(&self, name: &str) -> Value {
            let text = fs::read(self.chain.configurations.join(name)).expect("there");
            serde_json::from_slice(&text).expect("JSON")
        }

        /// The plugins that a pod gets.
        fn types(&self) -> String {
            let own = self.read(OWN);
            let plugins = own["plugins"].as_array().expect("a list").iter();
            let types: Vec<&str> = plugins.filter_map(|it| it["type"].as_str()).collect();
            types.join(" ")
        }
    }

    #[test]
    fn the_copy_follows_the_configuration_that_would_count_and_leaves_that_alone() {
        let node = Node::new();
        let list =
            json!({ "name": "pods", "plugins": [{ "type": "bridge" }, { "type": "portmap" }] });
        for name in ["10-pods.conflist", "90-other.conflist", "00-a.txt"] {
            node.write(name, &list);
        }
        node.chain.install().expect("installed");
        assert_eq!(node.types(), "bridge portmap getvpn");
        let mut own = node.read(OWN);
        assert_eq!(own["name"], "pods");
        assert_eq!(own["plugins"][2]["capabilities"][ANNOTATIONS], true);
        let program = fs::metadata(node.chain.programs.join("getvpn")).expect("there");
        assert_eq!(program.permissions().mode() & 0o777, 0o755);

        let plugins = own["plugins"].as_array_mut().expect("a list");
        plugins.push(json!({ "type": "mesh" }));
        node.write(OWN, &own);
        node.chain.install().expect("installed");
        assert_eq!(node.types(), "bridge portmap getvpn mesh");

        let alone = json!({ "cniVersion": "0.4.0", "name": "new", "type": "ptp" });
        node.write("05-alone.conf", &alone);
        node.chain.install().expect("installed");
        assert_eq!(node.types(), "ptp getvpn");
        assert_eq!(node.read(OWN)["cniVersion"], "0.4.0");

        node.chain.remove().expect("removed");
        assert_eq!(node.read("10-pods.conflist"), list);
        let left = |directory| fs::read_dir(directory).expect("there").count();
        assert_eq!(left(&node.chain.programs), 3);
        assert_eq!(left(&node.chain.configurations), 4);
    }

    #[test]
    fn what_cannot_be_followed_is_named_and_the_copy_stays() {
        let node = Node::new();
        let refused = node.chain.install().expect_err("no plugin yet");
        assert!(refused.contains("no network plugin"), "{refused}");
        node.write("10-pods.conf", &json!({ "type": "bridge" }));
        node.chain.install().expect("installed");
        for (name, content, cause) in [
            ("05-empty.conflist", json!([]), "neither"),
            (
                "04-elsewhere.conf",
                json!({ "type": "cilium" }),
                "nodeAgent.networkPlugins",
            ),
            ("00-multus.conf", json!({ "type": "multus-shim" }), "Multus"),
            ("00-a.conf", json!({ "type": "ptp" }), "a later name"),
        ] {
            node.write(name, &content);
            let refused = node.chain.install().expect_err("refused");
            assert!(
                refused.contains(name) && refused.contains(cause),
                "{refused}"
            );
            assert_eq!(node.types(), "bridge getvpn");
        }
    }
}
