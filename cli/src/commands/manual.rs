//! `raftmq completions` and `raftmq man`: generate shell completions and man pages.

use std::fs;
use std::path::PathBuf;

use clap::{ArgGroup, Args, Command};
use clap_complete::Shell;
use serde_json::json;

use crate::exit::Failure;
use crate::output::{self, OutputArgs};

const COMPLETIONS_HELP: &str = "\
Examples:
  raftmq completions bash > raftmq.bash   source this file in ~/.bashrc
  raftmq completions zsh > _raftmq        move this file to a directory in $fpath
  raftmq completions fish > raftmq.fish   move this file to ~/.config/fish/completions";

const MAN_HELP: &str = "\
Examples:
  raftmq man --dir man/man1   then read a page with: man -M man raftmq-topic-create";

/// Print the completion script for a shell.
#[derive(Args)]
#[command(after_help = COMPLETIONS_HELP)]
pub struct CompletionsArgs {
    /// Shell that loads the script
    shell: Shell,
}

/// Write a man page for each command.
#[derive(Args)]
#[command(after_help = MAN_HELP)]
pub struct ManArgs {
    /// Directory for the pages, created if it is missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn completions(args: &CompletionsArgs, command: &Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut visible(command), "raftmq", &mut script);
    // Tabs would be escaped like those in any other output.
    output::print(&String::from_utf8_lossy(&script).replace('\t', "    "))
}

/// Copies `command` without its hidden subcommands, which completion scripts would offer.
fn visible(command: &Command) -> Command {
    let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    Command::new(command.get_name().to_owned())
        .about(command.get_about().cloned().unwrap_or_default())
        .version(command.get_version().map(|_| env!("CARGO_PKG_VERSION")))
        .args(command.get_arguments().cloned())
        .groups(command.get_groups().cloned())
        .subcommands(subcommands.map(visible))
}

pub fn man(args: &ManArgs, command: Command) -> Result<(), Failure> {
    let dir = args.dir.display().to_string();
    fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(with_optional_groups(command), &args.dir))
        .map_err(|error| Failure::failed(format!("failed to write to {dir}: {error}")))?;
    args.output.print(&json!({ "dir": dir }), |_| format!("wrote the man pages to {dir}"))
}

/// Makes each group of combinable options optional. A synopsis shows a required group as a choice of
/// exactly one option, in a single word that can be longer than a line.
fn with_optional_groups(mut command: Command) -> Command {
    let optional_if_combinable =
        |mut group: ArgGroup| if group.is_multiple() { group.required(false) } else { group };
    let ids: Vec<_> = command.get_groups().map(|group| group.get_id().clone()).collect();
    for id in ids {
        command = command.mut_group(id, optional_if_combinable);
    }
    command.mut_subcommands(with_optional_groups)
}
