//! Installs conda-forge packages into the cache with `micromamba`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::files;
use crate::lock::FileLock;
use crate::paths::ClusterPaths;

/// File that marks an environment as completely installed.
const COMPLETE_MARKER: &str = "complete";

/// Packages in pinned versions, such as `kubernetes-helm==4.0.5`.
#[derive(Clone, Copy)]
pub struct Packages<'a>(pub &'a [&'a str]);

impl Packages<'_> {
    /// Returns the environment's `bin` directory if the packages are installed.
    pub fn installed_bin_dir(self, paths: &ClusterPaths) -> Option<PathBuf> {
        let prefix = self.prefix(paths);
        prefix.join(COMPLETE_MARKER).is_file().then(|| prefix.join("bin"))
    }

    /// Installs the packages if necessary and returns the environment's `bin` directory.
    ///
    /// Returns `None` if `micromamba` is missing or fails. A failure only prints a warning, because
    /// conda-forge does not have every package for every architecture.
    pub fn install(self, paths: &ClusterPaths) -> Result<Option<PathBuf>> {
        let (None, Some(micromamba)) =
            (self.installed_bin_dir(paths), processes::find_executable("micromamba"))
        else {
            return Ok(self.installed_bin_dir(paths));
        };
        let root = paths.cache.join("conda");
        files::create_dir_all(&root)?;
        let _lock = FileLock::acquire(&root.join("lock"), || {
            println!("waiting for another download from conda-forge");
        })?;
        if let Some(directory) = self.installed_bin_dir(paths) {
            return Ok(Some(directory));
        }
        let prefix = self.prefix(paths);
        if prefix.exists() {
            fs::remove_dir_all(&prefix)?;
        }
        println!("installing from conda-forge: {}", self.0.join(" "));
        let mut command = Command::new(micromamba);
        command.args([
            "create",
            "--yes",
            "--quiet",
            "--override-channels",
            "--channel",
            "conda-forge",
        ]);
        command.arg("--root-prefix").arg(root).arg("--prefix").arg(&prefix).args(self.0);
        // Stop micromamba from registering the environment in the user's `~/.conda`.
        command.env("MAMBA_REGISTER_ENVS", "false");
        match processes::run(&mut command) {
            Ok(_) => files::write(&prefix.join(COMPLETE_MARKER), "")?,
            Err(error) => eprintln!("warning: {error}"),
        }
        Ok(self.installed_bin_dir(paths))
    }

    fn prefix(self, paths: &ClusterPaths) -> PathBuf {
        paths.cache_dir_for("conda", self.0.join(" ").as_bytes())
    }
}
