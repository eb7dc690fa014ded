//! Locates the server binary, the client drivers (wrappers of the official clients) and the output
//! directories, by default inside Cargo's target directory.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, ensure};

/// Returns the Cargo target directory that contains the current executable. Falls back to a
/// temporary directory if the executable was installed elsewhere.
pub fn target() -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe()?;
    // Cargo writes CACHEDIR.TAG only if it creates the directory, which a script may have done.
    let is_target = |directory: &&Path| {
        ["CACHEDIR.TAG", ".rustc_info.json"].iter().any(|marker| directory.join(marker).exists())
    };
    let target = executable.ancestors().find(is_target);
    let target = target.map_or_else(|| std::env::temp_dir().join("raftmq-chaos"), Path::to_owned);
    std::fs::create_dir_all(&target)?;
    Ok(target)
}

/// Returns the build directory of a client driver.
pub fn client_output(client: &str) -> anyhow::Result<PathBuf> {
    Ok(target()?.join("clients").join(client))
}

/// Creates an empty directory for the data and logs of one run. The directory is kept after the run
/// for inspection.
pub fn scratch(name: &str) -> anyhow::Result<PathBuf> {
    let directory = target()?.join("chaos").join(name);
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    std::fs::create_dir_all(&directory)?;
    Ok(directory)
}

/// Returns the path of the `raftmq` binary: `SERVER_BINARY` if set, or the binary next to the
/// current executable if that is the `chaos` tool. Otherwise, as in tests, the first call builds
/// the binary from this checkout.
pub fn binary() -> anyhow::Result<&'static Path> {
    static BINARY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let found = BINARY.get_or_init(|| find_binary().map_err(|error| format!("{error:#}")));
    found.as_deref().map_err(|error| anyhow::Error::msg(error.clone()))
}

/// Returns a command that runs [`binary`] without the user's profiles, which may refer to another
/// cluster.
pub fn command() -> anyhow::Result<Command> {
    let mut command = Command::new(binary()?);
    command.env("XDG_CONFIG_HOME", "/nonexistent").env_remove("RAFTMQ_PROFILE");
    Ok(command)
}

fn find_binary() -> anyhow::Result<PathBuf> {
    if let Some(path) = std::env::var_os("SERVER_BINARY") {
        return Ok(path.into());
    }
    let executable = std::env::current_exe()?;
    if executable.file_name().is_some_and(|name| name == "chaos") {
        return Ok(executable.with_file_name("raftmq"));
    }
    // Cargo does not rebuild `raftmq` when it runs only this crate's tests, so build it here.
    // Adding any test target (`--test docs`) gives dependencies the same features as
    // `cargo test --workspace`, which avoids recompiling them.
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    // Cargo sets these variables for the running test's crate. Inheriting them would rerun the
    // build script of `ring` and recompile everything that depends on it.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            build.env_remove(name);
        }
    }
    let status = build
        .args(["build", "--quiet", "--locked", "--workspace", "--bin", "raftmq", "--test", "docs"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("CARGO_TARGET_DIR", target()?)
        .status()
        .context("failed to run cargo")?;
    ensure!(status.success(), "failed to build raftmq with cargo: {status}");
    Ok(target()?.join("debug/raftmq"))
}
