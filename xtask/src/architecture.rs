//! The processors that we build for, in the words of each tool.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use processes::{find, run};

/// An architecture, by the name that images and Debian give it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Architecture {
    /// x86-64
    Amd64,
    /// 64-bit Arm
    Arm64,
}

impl Architecture {
    /// That of this machine.
    pub(crate) fn own() -> Result<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("there are no programs and images for {other}"),
        }
    }

    /// In images, Debian packages and names of files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// In paths of libraries and names of compilers.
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

    /// The C compiler that builds and links for it on a machine of another architecture.
    pub(crate) fn compiler(self) -> String {
        format!("{}-gcc", self.triplet())
    }

    /// What this machine lacks to build for it, with the remedy; nothing when it can.
    pub(crate) fn missing(self) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        if self == Self::own()? {
            return Ok(missing);
        }
        missing.extend(lacks_library(self.target())?);
        if find(&self.compiler()).is_none() {
            missing.push(format!(
                "a C compiler: `apt-get install gcc-{} libc6-dev-{}-cross`",
                self.triplet().replace('_', "-"),
                self.name()
            ));
        }
        Ok(missing)
    }
}

/// Says so, with the remedy, if the toolchain has no standard library for a target.
pub(crate) fn lacks_library(target: &str) -> Result<Option<String>> {
    let mut rustc = Command::new("rustc");
    rustc.args(["--print", "target-libdir", "--target", target]);
    let libraries = run(rustc.current_dir(crate::root()))
        .context("rustc does not say where its libraries are")?;
    let is_there = PathBuf::from(libraries.trim()).is_dir();
    Ok((!is_there).then(|| format!("Rust's standard library: `rustup target add {target}`")))
}
