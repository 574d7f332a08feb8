//! Installs the CNI plugin's binary and configuration file.
//!
//! Our file is a copy of the node's primary CNI configuration, with getvpn appended to the plugin
//! chain. The container runtime uses the copy because its name sorts first.
//!
//! Editing the primary file would not work. Many CNI plugins rewrite it at boot, which would remove
//! the getvpn entry. Pods could then start before the node agent restores the entry.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::cni::{PLUGIN_NAME, POD_ANNOTATIONS_CAPABILITY};
use crate::error::{CniConfigError, NodeError};
use crate::state::{list_directory, remove_file};

/// File extensions of CNI configurations. Container runtimes load the first matching file in
/// alphabetical order.
const CONFIG_EXTENSIONS: [&str; 3] = ["conflist", "conf", "json"];
const CONFIG_FILE: &str = "00-getvpn.conflist";
const LOAD_ONLY_INLINED_PLUGINS_KEY: &str = "loadOnlyInlinedPlugins";
/// Content of our copy while the node has no primary configuration. It keeps the node unready, as it
/// would be without getvpn. Removing the copy would let pods start before the agent has restored it.
const PLACEHOLDER: &[u8] = b"{}\n";
/// CNI version for a configuration that specifies none. Versions before 0.3 cannot chain plugins.
const DEFAULT_CNI_VERSION: &str = "0.3.1";

/// Installer of getvpn's CNI plugin on a node.
#[derive(Debug)]
pub(crate) struct CniInstaller {
    pub(crate) config_directory: PathBuf,
    pub(crate) binary_directory: PathBuf,
}

impl CniInstaller {
    /// Installs the CNI plugin's binary and configuration file, unless they are up to date. A
    /// failure leaves the previous configuration in place, unless its original is gone.
    pub(crate) fn install(&self) -> Result<(), NodeError> {
        let result = self.copy_primary_config();
        let copy = self.config_directory.join(CONFIG_FILE);
        let is_placeholder = fs::read(&copy).map(|content| content == PLACEHOLDER);
        match (&result, is_placeholder) {
            (Err(NodeError::CniConfig { source: CniConfigError::NotFound, .. }), Ok(false)) => {
                write_atomically(&copy, PLACEHOLDER, 0o600)?;
            }
            // An original that is only half written must not let pods start without getvpn.
            (
                Err(NodeError::CniConfig {
                    source: CniConfigError::NotFound | CniConfigError::Json(_),
                    ..
                }),
                _,
            ) => {}
            (Err(NodeError::CniConfig { .. }), Ok(true)) => self.remove()?,
            _ => {}
        }
        result
    }

    /// Returns whether a reboot clears the configuration directory.
    pub(crate) fn is_config_volatile(&self) -> bool {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        is_in_memory(&self.config_directory, &mounts)
    }

    fn copy_primary_config(&self) -> Result<(), NodeError> {
        let primary = self.find_primary_config()?;
        let json = fs::read(&primary).map_err(NodeError::with_path(&primary))?;
        let (mut list, mut plugins) =
            parse_cni_config(&json).map_err(|error| error.with_path(&primary))?;
        self.append_drop_in_plugins(&mut list, &mut plugins)?;
        // Remove any existing getvpn entry from the plugin list. Some CNI plugins, such as Cilium,
        // copy that entry into their own configuration file.
        plugins.retain(|plugin| plugin["type"] != PLUGIN_NAME);
        let entry = json!({
            "type": PLUGIN_NAME,
            "capabilities": { POD_ANNOTATIONS_CAPABILITY: true },
            "copyOf": runtime::tls::fingerprint(json!([list, plugins]).to_string().as_bytes()),
        });
        // `copyOf` is a hash of the primary CNI configuration, which shows whether our copy is
        // outdated. Earlier releases hashed the raw file instead of the parsed JSON, so accept that
        // hash too.
        let mut legacy_entry = entry.clone();
        legacy_entry["copyOf"] = runtime::tls::fingerprint(&json).into();
        let copy = self.config_directory.join(CONFIG_FILE);
        // Other software, such as a service mesh, may have added plugins to our CNI configuration.
        // Rewriting the file would remove them, so do that only if it is missing, invalid or
        // outdated.
        let installed = fs::read(&copy).ok().and_then(|json| parse_cni_config(&json).ok());
        if installed
            .is_some_and(|(_, plugins)| plugins.contains(&entry) || plugins.contains(&legacy_entry))
        {
            return self.install_binary();
        }
        self.validate_plugin_chain(&plugins).map_err(|error| error.with_path(&primary))?;
        self.install_binary()?;
        plugins.push(entry);
        list["plugins"] = plugins.into();
        write_atomically(&copy, format!("{list:#}\n").as_bytes(), 0o600)
    }

    /// Appends the plugins from the drop-in files `<network name>/*.conf` (CNI 1.1) to `plugins`.
    ///
    /// The container runtime runs drop-in plugins at the end of the chain, after getvpn. Copying
    /// them into the plugin list makes them run before getvpn.
    fn append_drop_in_plugins(
        &self,
        list: &mut Value,
        plugins: &mut Vec<Value>,
    ) -> Result<(), NodeError> {
        let (Some(name), false) =
            (list["name"].as_str(), list[LOAD_ONLY_INLINED_PLUGINS_KEY] == true)
        else {
            return Ok(());
        };
        let mut paths = list_directory(&self.config_directory.join(name));
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
        paths.sort();
        for path in paths {
            let json = fs::read(&path).map_err(NodeError::with_path(&path))?;
            plugins.extend(parse_cni_config(&json).map_err(|error| error.with_path(&path))?.1);
            list[LOAD_ONLY_INLINED_PLUGINS_KEY] = true.into();
        }
        Ok(())
    }

    /// Checks that this plugin can be chained after `plugins`.
    fn validate_plugin_chain(&self, plugins: &[Value]) -> Result<(), CniConfigError> {
        let types = || plugins.iter().filter_map(|plugin| plugin["type"].as_str());
        if plugins.is_empty() {
            return Err(CniConfigError::NoPlugins);
        }
        if types().any(|name| name.starts_with("multus")) {
            return Err(CniConfigError::Multus);
        }
        // If `binary_directory` is wrong, the container runtime cannot find our plugin and no pod
        // can start. The right directory contains the other CNI plugins, so look for them. Do not
        // follow symlinks, because their targets may not be mounted in this container.
        match types().find(|name| fs::symlink_metadata(self.binary_directory.join(name)).is_err()) {
            Some(name) => Err(CniConfigError::MissingBinary(name.to_owned())),
            None => Ok(()),
        }
    }

    fn install_binary(&self) -> Result<(), NodeError> {
        let binary = fs::read("/proc/self/exe")
            .map_err(NodeError::with_operation("read the agent's binary"))?;
        let path = self.binary_directory.join(PLUGIN_NAME);
        if fs::read(&path).is_ok_and(|installed| installed == binary) {
            return Ok(());
        }
        write_atomically(&path, &binary, 0o755)
    }

    /// Returns whether getvpn's CNI configuration file exists.
    pub(crate) fn has_config_file(&self) -> bool {
        self.config_directory.join(CONFIG_FILE).exists()
    }

    /// Removes getvpn's CNI configuration file, but not the plugin binary.
    ///
    /// The binary may still be invoked. CRI-O deletes a pod with the plugins that created it, and
    /// other CNI plugins may have copied our configuration.
    pub(crate) fn remove(&self) -> Result<(), NodeError> {
        remove_file(&self.config_directory.join(CONFIG_FILE))
    }

    /// Finds the node's primary CNI configuration file, which the container runtime would use
    /// without getvpn.
    fn find_primary_config(&self) -> Result<PathBuf, NodeError> {
        let directory = &self.config_directory;
        let copy = directory.join(CONFIG_FILE);
        let paths: Vec<PathBuf> = fs::read_dir(directory)
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .map_err(NodeError::with_path(directory))?;
        let is_candidate = |path: &PathBuf| {
            let extension = path.extension().and_then(|extension| extension.to_str());
            *path != copy
                && extension.is_some_and(|extension| CONFIG_EXTENSIONS.contains(&extension))
        };
        match paths.into_iter().filter(is_candidate).min() {
            Some(first) if first > copy => Ok(first),
            Some(first) => Err(CniConfigError::SortsBefore(CONFIG_FILE).with_path(&first)),
            None => Err(CniConfigError::NotFound.with_path(directory)),
        }
    }
}

/// Returns whether `directory` is on a tmpfs, as on Bottlerocket, or on an overlay that writes to
/// one, as on Container-Optimized OS. The node's other mounts are not visible in `mountinfo`, so the
/// overlay's upper directory counts by its name.
fn is_in_memory(directory: &Path, mountinfo: &str) -> bool {
    let mounts = mountinfo.lines().filter_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        Some((mount.split(' ').nth(4)?, file_system))
    });
    let above = mounts.filter(|(point, _)| directory.starts_with(point));
    let (_, file_system) = above.max_by_key(|(point, _)| point.len()).unwrap_or_default();
    let mut fields = file_system.split([' ', ',']);
    matches!(fields.next(), Some("tmpfs" | "ramfs"))
        || fields
            .filter_map(|option| option.strip_prefix("upperdir="))
            .any(|upper| upper.starts_with("/tmp/") || upper.starts_with("/run/"))
}

/// Splits a CNI configuration into its top-level fields and its plugin list. A single-plugin
/// configuration yields a one-element list. The values stay raw JSON, because third-party settings
/// are only copied.
fn parse_cni_config(json: &[u8]) -> Result<(Value, Vec<Value>), CniConfigError> {
    let mut config: Value = serde_json::from_slice(json)?;
    if config["type"].is_string() {
        let version = config["cniVersion"].as_str().unwrap_or(DEFAULT_CNI_VERSION);
        let list = json!({ "cniVersion": version, "name": config["name"] });
        return Ok((list, vec![config]));
    }
    match config.get_mut("plugins").map(Value::take) {
        Some(Value::Array(plugins)) => Ok((config, plugins)),
        None if config.is_object() => Ok((config, Vec::new())),
        _ => Err(CniConfigError::NoPlugins),
    }
}

/// Replaces a file so that readers never see partial content, even after a power failure.
fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> Result<(), NodeError> {
    // Write to a `.new` file first. Container runtimes ignore that extension.
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    fs::write(&temporary, bytes)
        .and_then(|()| fs::set_permissions(&temporary, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::File::open(&temporary)?.sync_all())
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(NodeError::with_path(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        _root: tempfile::TempDir,
        installer: CniInstaller,
    }

    impl Node {
        fn new() -> Self {
            let root = tempfile::tempdir().expect("a directory");
            let installer = CniInstaller {
                config_directory: root.path().join("net.d"),
                binary_directory: root.path().join("bin"),
            };
            for directory in [&installer.config_directory, &installer.binary_directory] {
                fs::create_dir(directory).expect("created");
            }
            for name in ["bridge", "portmap", "ptp"] {
                fs::write(installer.binary_directory.join(name), "").expect("written");
            }
            Self { _root: root, installer }
        }

        fn write(&self, name: &str, content: &Value) {
            let path = self.installer.config_directory.join(name);
            fs::write(path, content.to_string()).expect("written");
        }

        fn read(&self, name: &str) -> Value {
            let json = fs::read(self.installer.config_directory.join(name)).expect("exists");
            serde_json::from_slice(&json).expect("JSON")
        }

        /// Returns the plugin types in the installed configuration.
        fn types(&self) -> String {
            let copy = self.read(CONFIG_FILE);
            let plugins = copy["plugins"].as_array().expect("a list").iter();
            let types: Vec<&str> = plugins.filter_map(|plugin| plugin["type"].as_str()).collect();
            types.join(" ")
        }
    }

    #[test]
    fn the_copy_tracks_the_primary_configuration_without_modifying_it() {
        let node = Node::new();
        let list =
            json!({ "name": "pods", "plugins": [{ "type": "bridge" }, { "type": "portmap" }] });
        for name in ["10-pods.conflist", "90-other.conflist", "00-a.txt"] {
            node.write(name, &list);
        }
        node.installer.install().expect("installed");
        assert_eq!(node.types(), "bridge portmap getvpn");
        let mut copy = node.read(CONFIG_FILE);
        assert_eq!(copy["name"], "pods");
        assert_eq!(copy["plugins"][2]["capabilities"][POD_ANNOTATIONS_CAPABILITY], true);
        let binary = fs::metadata(node.installer.binary_directory.join("getvpn")).expect("exists");
        assert_eq!(binary.permissions().mode() & 0o777, 0o755);

        let plugins = copy["plugins"].as_array_mut().expect("a list");
        plugins.push(json!({ "type": "mesh" }));
        node.write(CONFIG_FILE, &copy);
        node.installer.install().expect("installed");
        assert_eq!(node.types(), "bridge portmap getvpn mesh");

        let single = json!({ "cniVersion": "0.4.0", "name": "new", "type": "ptp" });
        node.write("05-single.conf", &single);
        node.installer.install().expect("installed");
        assert_eq!(node.types(), "ptp getvpn");
        assert_eq!(node.read(CONFIG_FILE)["cniVersion"], "0.4.0");

        node.installer.remove().expect("removed");
        assert_eq!(node.read("10-pods.conflist"), list);
        let count = |directory| fs::read_dir(directory).expect("exists").count();
        assert_eq!(count(&node.installer.binary_directory), 4);
        assert_eq!(count(&node.installer.config_directory), 4);
    }

    #[test]
    fn an_unsupported_configuration_is_reported_and_the_copy_is_kept() {
        let node = Node::new();
        let error = node.installer.install().expect_err("no plugin yet").to_string();
        assert!(error.contains("primary CNI configuration"), "{error}");
        node.write("10-pods.conf", &json!({ "type": "bridge" }));
        node.installer.install().expect("installed");
        for (name, content, cause) in [
            ("05-empty.conflist", json!([]), "`type` or `plugins`"),
            ("04-elsewhere.conf", json!({ "type": "cilium" }), "nodeAgent.networkPlugins"),
            ("00-multus.conf", json!({ "type": "multus-shim" }), "Multus"),
            ("00-a.conf", json!({ "type": "ptp" }), "sorts later"),
        ] {
            node.write(name, &content);
            let error = node.installer.install().expect_err("unsupported").to_string();
            assert!(error.contains(name) && error.contains(cause), "{error}");
            assert_eq!(node.types(), "bridge getvpn");
        }
    }

    #[test]
    fn the_copy_is_unusable_exactly_while_the_node_has_no_configuration() {
        let node = Node::new();
        let primary = node.installer.config_directory.join("10-pods.conf");
        for (returning, works) in [("bridge", true), ("multus", false)] {
            node.write("10-pods.conf", &json!({ "type": "bridge" }));
            node.installer.install().expect("installed");
            fs::remove_file(&primary).expect("removed");
            node.installer.install().expect_err("no original");
            assert_eq!(node.read(CONFIG_FILE), json!({}));
            fs::write(&primary, "{").expect("written");
            node.installer.install().expect_err("half written");
            assert_eq!(node.read(CONFIG_FILE), json!({}));

            node.write("10-pods.conf", &json!({ "type": returning }));
            assert_eq!(node.installer.install().is_ok(), works);
            assert_eq!(node.installer.has_config_file(), works);
        }
    }

    #[test]
    fn a_tmpfs_or_an_overlay_that_writes_to_one_is_in_memory() {
        let root = "1 0 0:1 / / ro - overlay overlay rw,lowerdir=/a,upperdir=/run/containerd/1\n";
        for (file_system, expected) in [
            ("tmpfs tmpfs rw,mode=755", true),
            ("overlay overlayfs rw,lowerdir=/etc,upperdir=/tmp/etc_overlay/etc", true),
            ("overlay overlay rw,lowerdir=/a,upperdir=/var/lib/docker/1/diff", false),
            ("ext4 /dev/vda rw", false),
        ] {
            let mounts =
                format!("{root}2 1 0:2 /cni/net.d /host/net.d rw shared:1 - {file_system}");
            assert_eq!(is_in_memory(Path::new("/host/net.d"), &mounts), expected, "{file_system}");
        }
    }

    #[test]
    fn a_copy_of_our_copy_does_not_add_the_plugin_again() {
        let node = Node::new();
        node.write("10-pods.conf", &json!({ "name": "pods", "type": "ptp" }));
        for _ in 0..3 {
            node.installer.install().expect("installed");
            assert_eq!(node.types(), "ptp getvpn");
            assert_eq!(node.read(CONFIG_FILE)["cniVersion"], "0.3.1");
            node.write("05-chained.conflist", &node.read(CONFIG_FILE));
        }
    }

    #[test]
    fn plugins_in_the_network_directory_run_before_getvpn() {
        let node = Node::new();
        fs::create_dir(node.installer.config_directory.join("pods")).expect("created");
        node.write("10-pods.conflist", &json!({ "cniVersion": "1.1.0", "name": "pods" }));
        node.write("pods/20.conf", &json!({ "type": "portmap" }));
        node.write("pods/10.conf", &json!({ "type": "bridge" }));
        node.installer.install().expect("installed");
        assert_eq!(node.types(), "bridge portmap getvpn");
        assert_eq!(node.read(CONFIG_FILE)[LOAD_ONLY_INLINED_PLUGINS_KEY], true);
    }
}
