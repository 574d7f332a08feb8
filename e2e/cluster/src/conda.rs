//! Installs conda-forge packages into the cache with `micromamba`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::files;
use crate::lock::Lock;
use crate::paths::Place;

/// File that marks an environment as completely installed.
const COMPLETE: &str = "complete";

/// Packages in pinned versions, such as `kubernetes-helm==4.0.5`.
#[derive(Clone, Copy)]
pub struct Packages<'a>(pub &'a [&'a str]);

impl Packages<'_> {
    /// Returns the environment's `bin` directory if the packages are installed.
    pub fn installed(self, place: &Place) -> Option<PathBuf> {
        let prefix = self.prefix(place);
        prefix.join(COMPLETE).is_file().then(|| prefix.join("bin"))
    }

    /// Installs the packages if necessary and returns the environment's `bin` directory.
    ///
    /// Returns `None` if `micromamba` is missing or fails. A failure only prints a warning, because
    /// conda-forge does not have every package for every architecture.
    pub fn install(self, place: &Place) -> Result<Option<PathBuf>> {
        let (None, Some(micromamba)) = (self.installed(place), processes::find("micromamba"))
        else {
            return Ok(self.installed(place));
        };
        let root = place.cache.join("conda");
        files::make_directory(&root)?;
        let _lock = Lock::acquire(&root.join("lock"), || {
            println!("waiting for another download from conda-forge");
        })?;
        if let Some(directory) = self.installed(place) {
            return Ok(Some(directory));
        }
        let prefix = self.prefix(place);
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
        command
            .arg("--root-prefix")
            .arg(root)
            .arg("--prefix")
            .arg(&prefix)
            .args(self.0);
        // Stop micromamba from registering the environment in the user's `~/.conda`.
        command.env("MAMBA_REGISTER_ENVS", "false");
        match processes::run(&mut command) {
            Ok(_) => files::write(&prefix.join(COMPLETE), "")?,
            Err(error) => eprintln!("warning: {error}"),
        }
        Ok(self.installed(place))
    }

    fn prefix(self, place: &Place) -> PathBuf {
        place.cached("conda", self.0.join(" ").as_bytes())
    }
}
