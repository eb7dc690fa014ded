//! `raftmq chaos`: executes the `chaos` binary, which is installed next to `raftmq`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;

use crate::exit::Failure;

/// Run fault injection tests against a cluster of real processes (see `raftmq chaos --help`).
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct ChaosArgs {
    /// Arguments passed to the `chaos` binary
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

pub fn run(args: ChaosArgs) -> Result<(), Failure> {
    let current_exe = std::env::current_exe()?;
    let sibling = current_exe.with_file_name("chaos");
    let program = if sibling.exists() { sibling } else { PathBuf::from("chaos") };
    // `exec` returns only on failure.
    let error = Command::new(&program).args(args.arguments).env("RAFTMQ_BIN", current_exe).exec();
    Err(Failure::failed(format!(
        "failed to start {}: {error}; build it with: cargo build --release -p raftmq-chaos-tests",
        program.display()
    )))
}
