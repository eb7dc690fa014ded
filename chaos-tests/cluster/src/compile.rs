//! Compiles the C files under `shim/` into Cargo's target directory, cached by content hash.
//!
//! These helpers are written in C because Rust would need unsafe code to intercept libc functions
//! and to issue ioctls.

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context;

use super::tool;
use crate::{owner, paths};

const COMPILE_TIMEOUT: Duration = Duration::from_secs(60);

/// A library or program that is compiled from one C file.
pub struct Artifact {
    name: &'static str,
    source: &'static str,
    flags: &'static [&'static str],
    /// The cached path of the output, or the build error.
    built: OnceLock<Result<PathBuf, String>>,
}

/// The fault injection library that is loaded with `LD_PRELOAD`.
pub static SHIM: Artifact = Artifact {
    name: "shim.so",
    source: include_str!("../../shim/shim.c"),
    flags: &["-std=c23", "-O2", "-fPIC", "-shared", "-pthread", "-ldl"],
    built: OnceLock::new(),
};

/// The program that simulates a power cut by shutting down file systems.
pub static VOLUME: Artifact = Artifact {
    name: "volume",
    source: include_str!("../../shim/volume.c"),
    flags: &["-std=c23", "-O2", "-pthread"],
    built: OnceLock::new(),
};

impl Artifact {
    /// Returns the path of the output, compiling it on first use.
    pub fn path(&'static self) -> anyhow::Result<&'static Path> {
        let built = self.built.get_or_init(|| self.build().map_err(|error| format!("{error:#}")));
        built.as_deref().map_err(|error| anyhow::Error::msg(error.clone()))
    }

    fn build(&self) -> anyhow::Result<PathBuf> {
        let mut hasher = DefaultHasher::new();
        (self.source, self.flags).hash(&mut hasher);
        let directory = paths::target()?.join("chaos-shim");
        std::fs::create_dir_all(&directory)?;
        let output = directory.join(format!("{:016x}-{}", hasher.finish(), self.name));
        if output.exists() {
            return Ok(output);
        }
        // Build under a temporary name, because several processes may compile concurrently.
        let owner_tag = owner::current_id()?;
        let source = directory.join(format!("{}.{owner_tag}.c", self.name));
        let built = directory.join(format!("{}.{owner_tag}.new", self.name));
        std::fs::write(&source, self.source)?;
        let mut arguments: Vec<OsString> = vec!["-o".into(), (&built).into(), (&source).into()];
        arguments.extend(self.flags.iter().map(OsString::from));
        let compiled = tool::run("cc", &arguments, COMPILE_TIMEOUT);
        std::fs::remove_file(&source)?;
        compiled.context("failed to compile the fault shim; a C compiler named cc is required")?;
        std::fs::rename(&built, &output)?;
        Ok(output)
    }
}
