//! Compiles the C files under `shim/`, once for each content, into Cargo's target directory.
//!
//! C, because both do what Rust does in unsafe code only: intercept functions of the C
//! library, and issue ioctls.

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context;

use super::tool;
use crate::{owner, paths};

const COMPILE_LIMIT: Duration = Duration::from_secs(60);

/// What is compiled from one file.
pub(super) struct Product {
    name: &'static str,
    source: &'static str,
    flags: &'static [&'static str],
    /// Where it is, or why it could not be compiled.
    built: OnceLock<Result<PathBuf, String>>,
}

/// The library for `LD_PRELOAD`.
pub(super) static SHIM: Product = Product {
    name: "shim.so",
    source: include_str!("../../shim/shim.c"),
    flags: &["-O2", "-fPIC", "-shared", "-pthread", "-ldl"],
    built: OnceLock::new(),
};

/// The program that cuts the power of file systems.
pub(super) static VOLUME: Product = Product {
    name: "volume",
    source: include_str!("../../shim/volume.c"),
    flags: &["-O2", "-pthread"],
    built: OnceLock::new(),
};

impl Product {
    /// Compiles it at first use.
    pub(super) fn path(&'static self) -> anyhow::Result<&'static Path> {
        let built = self.built.get_or_init(|| self.build().map_err(|error| format!("{error:#}")));
        built.as_deref().map_err(|error| anyhow::Error::msg(error.clone()))
    }

    fn build(&self) -> anyhow::Result<PathBuf> {
        let mut hasher = DefaultHasher::new();
        (self.source, self.flags).hash(&mut hasher);
        let directory = paths::target()?.join("chaos-shim");
        std::fs::create_dir_all(&directory)?;
        let product = directory.join(format!("{:016x}-{}", hasher.finish(), self.name));
        if product.exists() {
            return Ok(product);
        }
        // Complete under another name first: several processes may build the same.
        let mark = owner::mark()?;
        let source = directory.join(format!("{}.{mark}.c", self.name));
        let built = directory.join(format!("{}.{mark}.new", self.name));
        std::fs::write(&source, self.source)?;
        let mut arguments: Vec<OsString> = vec!["-o".into(), (&built).into(), (&source).into()];
        arguments.extend(self.flags.iter().map(OsString::from));
        let compiled = tool::run("cc", &arguments, COMPILE_LIMIT);
        std::fs::remove_file(&source)?;
        compiled.context("could not compile the fault shim; a C compiler named cc is needed")?;
        std::fs::rename(&built, &product)?;
        Ok(product)
    }
}
