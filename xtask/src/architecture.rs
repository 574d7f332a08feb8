//! Supported CPU architectures and their names in each build tool.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use processes::{find_executable, run};

/// A CPU architecture, named as in OCI images and Debian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Architecture {
    /// x86-64
    Amd64,
    /// 64-bit Arm
    Arm64,
}

impl Architecture {
    /// Returns the host's architecture.
    pub(crate) fn host() -> Result<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("cannot build binaries or images for unsupported architecture {other}"),
        }
    }

    /// Returns the name used in images, Debian packages and file names.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the GNU triplet used in library paths and compiler names.
    pub(crate) fn triplet(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-linux-gnu",
            Self::Arm64 => "aarch64-linux-gnu",
        }
    }

    pub(crate) fn target(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-unknown-linux-gnu",
            Self::Arm64 => "aarch64-unknown-linux-gnu",
        }
    }

    /// Returns the name of the C cross-compiler and linker for this architecture.
    pub(crate) fn cross_compiler(self) -> String {
        format!("{}-gcc", self.triplet())
    }

    /// Lists the tools that the host lacks to build for this architecture, each with its install
    /// command.
    pub(crate) fn missing_tools(self) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        if self == Self::host()? {
            return Ok(missing);
        }
        missing.extend(missing_std_hint(self.target())?);
        if find_executable(&self.cross_compiler()).is_none() {
            missing.push(format!(
                "a C compiler: `apt-get install gcc-{} libc6-dev-{}-cross`",
                self.triplet().replace('_', "-"),
                self.name()
            ));
        }
        Ok(missing)
    }
}

/// Returns an installation hint if the Rust standard library for `target` is missing.
pub(crate) fn missing_std_hint(target: &str) -> Result<Option<String>> {
    let mut rustc = Command::new("rustc");
    rustc.args(["--print", "target-libdir", "--target", target]);
    let libraries = run(rustc.current_dir(crate::root()))
        .context("cannot get the target library directory from rustc")?;
    let is_installed = PathBuf::from(libraries.trim()).is_dir();
    Ok((!is_installed).then(|| format!("Rust's standard library: `rustup target add {target}`")))
}
