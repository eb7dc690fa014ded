//! The `raftmq` binary: servers, admin commands and benchmarks.
//!
//! `main` parses the command line, sets up logging and runs one subcommand on a multi-threaded
//! Tokio runtime. The servers (`dev`, `namesrv` and `broker`) run until they receive a shutdown
//! signal, log through background threads, and abort on a panic.
//!
//! - `commands` and `bench` implement the subcommands. [`raftmq_ops`] has the logic of the larger
//!   ones.
//! - `config` merges flags, environment variables and the TOML file into a server configuration.
//! - `output` prints results to standard output as text or JSON. Logs, progress bars and errors go
//!   to standard error.
//! - `help` lists the commands in sections.
//! - `exit` reports a `Failure`, the error type of every command.
//!
//! Doc comments on clap types are the `--help` text. Async functions are at most `pub(crate)`,
//! because rustc generates code for every `pub async fn`, even in a test build that never calls it.

#![allow(rustdoc::invalid_html_tags, reason = "the doc comments of arguments are `--help` text")]

mod bench;
mod commands;
mod config;
mod confirm;
mod descriptors;
mod exit;
mod help;
mod logging;
mod memory;
mod moves;
mod output;
mod parse;
mod polling;
mod progress;
mod recorder;
#[cfg(test)]
mod reference_test;
#[cfg(test)]
mod repository;
mod stop;
mod systemd;
mod variables;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::umask;

use crate::commands::AdminCommand;
use crate::exit::{EXIT_CODES, Failure};
use crate::logging::LogFormat;
use crate::output::COMMON_OPTIONS;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// RaftMQ: a Raft-replicated message broker for RocketMQ clients.
///
/// Quick start:
///   raftmq dev                                  run a local name server and three brokers
///   raftmq topic create demo
///   raftmq message send demo 'hello'
///   raftmq group create readers
///   raftmq message receive demo --group readers
///   raftmq cluster status
///
/// Official RocketMQ 5 clients connect to 127.0.0.1:8081, with or without TLS. RocketMQ 4 clients
/// connect to 127.0.0.1:9876.
#[derive(Parser)]
#[command(version, verbatim_doc_comment, after_long_help = EXIT_CODES, max_term_width = 100)]
struct Cli {
    /// Format of the log on standard error: text or json; RUST_LOG sets the log level
    #[arg(long, value_enum, default_value_t, global = true, env = "RAFTMQ_LOG_FORMAT",
          value_name = "FORMAT", hide_possible_values = true, help_heading = COMMON_OPTIONS)]
    log_format: LogFormat,

    /// Profile with the address, TLS files and credentials; see `raftmq profile` [env:
    /// RAFTMQ_PROFILE]
    #[arg(long, global = true, value_name = "NAME", help_heading = COMMON_OPTIONS)]
    profile: Option<String>,

    #[command(subcommand)]
    command: Command,
}

/// The subcommands. The help text of each is the doc comment of its variant or, if that has none,
/// of its `Args` struct.
#[derive(Subcommand)]
enum Command {
    Dev(Box<commands::dev::DevArgs>),
    Namesrv(commands::namesrv::NamesrvArgs),
    Broker(Box<commands::broker::BrokerArgs>),
    /// Create, update, list, describe and delete topics.
    #[command(after_help = commands::topic::AFTER_HELP)]
    Topic(AdminCommand<commands::topic::TopicCommand>),
    /// Create, update, list and delete consumer groups, show their lag, and reset their offsets.
    #[command(after_help = commands::group::AFTER_HELP)]
    Group(AdminCommand<commands::group::GroupCommand>),
    /// List, create and delete the subscriptions of consumer groups to topics.
    #[command(after_help = commands::subscription::AFTER_HELP)]
    Subscription(AdminCommand<commands::subscription::SubscriptionCommand>),
    Message(Box<commands::message::MessageArgs>),
    /// Show dead letters, send them back to their topics, or delete them.
    #[command(after_help = commands::dlq::AFTER_HELP)]
    Dlq(AdminCommand<commands::dlq::DlqCommand>),
    /// List lite topics, the named queues within a topic of type lite.
    #[command(after_help = commands::lite::AFTER_HELP)]
    LiteTopic(AdminCommand<commands::lite::LiteCommand>),
    /// List, commit or roll back transactions that no producer has ended yet.
    #[command(after_help = commands::transaction::AFTER_HELP)]
    Transaction(AdminCommand<commands::transaction::TransactionCommand>),
    /// List the connected clients with their rates, and disconnect one.
    #[command(after_help = commands::client::AFTER_HELP)]
    Client(AdminCommand<commands::client::ClientCommand>),
    /// Create, update, list and delete users.
    #[command(after_help = commands::user::AFTER_HELP)]
    User(AdminCommand<commands::user::UserCommand>),
    /// Create, list and delete the access control policies of users.
    #[command(after_help = commands::policy::AFTER_HELP)]
    Policy(AdminCommand<commands::policy::PolicyCommand>),
    /// Create, update, list and delete teams, which own a name prefix and have limits.
    #[command(after_help = commands::team::AFTER_HELP)]
    Team(AdminCommand<commands::team::TeamCommand>),
    Audit(commands::audit::AuditArgs),
    Export(commands::definitions::ExportArgs),
    Apply(commands::definitions::ApplyArgs),
    Profile(commands::profile::ProfileArgs),
    InitSecurity(commands::init_security::InitSecurityArgs),
    /// Show cluster status, and add, remove, replace or drain nodes.
    #[command(after_help = commands::cluster::AFTER_HELP)]
    Cluster(AdminCommand<commands::cluster::ClusterCommand>),
    /// Move the ownership of the cluster's definitions, and admit broker groups that have data.
    #[command(after_help = commands::catalog::AFTER_HELP)]
    Catalog(AdminCommand<commands::catalog::CatalogCommand>),
    /// Show the standby site, switch to it, or promote it after a disaster.
    #[command(after_help = commands::site::AFTER_HELP)]
    Site(AdminCommand<commands::site::SiteCommand>),
    /// Show the settings of running brokers, and change some of them at run time.
    #[command(after_help = commands::config::AFTER_HELP)]
    Config(AdminCommand<commands::config::ConfigCommand>),
    Backup(Box<commands::backup::BackupArgs>),
    Doctor(commands::doctor::DoctorArgs),
    Verify(commands::verify::VerifyArgs),
    Debug(commands::debug::DebugArgs),
    Log(commands::log::LogArgs),
    Migrate(commands::migrate::MigrateArgs),
    Bench(bench::BenchArgs),
    Completions(commands::manual::CompletionsArgs),
    Man(commands::manual::ManArgs),
    Version(commands::version::VersionArgs),
}

impl Command {
    fn is_server(&self) -> bool {
        matches!(self, Command::Dev(_) | Command::Namesrv(_) | Command::Broker(_))
    }

    /// Returns whether the command may connect to servers as a client or an admin. Only such
    /// commands load the certificates named in the environment, so that certificates can be
    /// generated and backups restored while those files are missing.
    fn connects(&self) -> bool {
        match self {
            Command::Profile(_) | Command::InitSecurity(_) | Command::Log(_) => false,
            Command::Completions(_) | Command::Man(_) | Command::Version(_) => false,
            Command::Backup(args) => args.connects(),
            _ => !self.is_server(),
        }
    }
}

/// Extends the umask so that new files are inaccessible to users other than the owner and the
/// group.
fn restrict_umask() {
    let mask = umask(Mode::RWXO);
    umask(mask | Mode::RWXO);
}

fn main() -> ExitCode {
    let matches = help::with_sections(Cli::command())
        .try_get_matches()
        .unwrap_or_else(|error| config::removed::explain(error).exit());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if cli.command.is_server() || matches!(cli.command, Command::Backup(_)) {
        // Data directories and backups contain messages and secret keys.
        restrict_umask();
    }
    if cli.command.is_server() {
        let filter = match cli.command {
            Command::Dev(_) => logging::COMMAND_FILTER,
            _ => logging::SERVER_FILTER,
        };
        logging::init(cli.log_format, filter, logging::queued_stderr());
        logging::abort_on_panic();
    } else {
        logging::init(cli.log_format, logging::COMMAND_FILTER, logging::escaped_stderr());
    }
    variables::warn_about_unknown(Cli::command);
    if !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        output::keep_rows_whole();
    }
    let code = match run(cli.command, cli.profile) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => exit::report(&failure),
    };
    logging::flush();
    code
}

#[tokio::main]
async fn run(command: Command, profile: Option<String>) -> Result<(), Failure> {
    if command.connects() {
        commands::profile::activate(profile)?;
    }
    match dispatch(command).await {
        Ok(()) => Ok(()),
        Err(failure) => Err(Box::pin(failure.explained()).await),
    }
}

async fn dispatch(command: Command) -> Result<(), Failure> {
    match command {
        Command::Dev(args) => Box::pin(commands::dev::run(*args)).await,
        Command::Namesrv(args) => Box::pin(commands::namesrv::run(args)).await,
        Command::Broker(args) => Box::pin(commands::broker::run(*args)).await,
        Command::Topic(args) => args.run(commands::topic::run).await,
        Command::Group(args) => args.run(commands::group::run).await,
        Command::Subscription(args) => args.run(commands::subscription::run).await,
        Command::Message(args) => Box::pin(commands::message::run(*args)).await,
        Command::Dlq(args) => args.run(commands::dlq::run).await,
        Command::LiteTopic(args) => args.run(commands::lite::run).await,
        Command::Transaction(args) => args.run(commands::transaction::run).await,
        Command::Client(args) => args.run(commands::client::run).await,
        Command::User(args) => args.run(commands::user::run).await,
        Command::Policy(args) => args.run(commands::policy::run).await,
        Command::Team(args) => args.run(commands::team::run).await,
        Command::Audit(args) => Box::pin(commands::audit::run(args)).await,
        Command::Profile(args) => commands::profile::run(args),
        Command::InitSecurity(args) => commands::init_security::run(args),
        Command::Cluster(args) => args.run(commands::cluster::run).await,
        Command::Catalog(args) => args.run(commands::catalog::run).await,
        Command::Site(args) => args.run(commands::site::run).await,
        Command::Config(args) => args.run(commands::config::run).await,
        Command::Backup(args) => Box::pin(commands::backup::run(*args)).await,
        Command::Doctor(args) => Box::pin(commands::doctor::run(args)).await,
        Command::Verify(args) => Box::pin(commands::verify::run(args)).await,
        Command::Debug(args) => Box::pin(commands::debug::run(args)).await,
        Command::Log(args) => commands::log::run(args),
        Command::Migrate(args) => Box::pin(commands::migrate::run(args)).await,
        Command::Bench(args) => Box::pin(bench::run(args)).await,
        Command::Export(args) => Box::pin(commands::definitions::export(args)).await,
        Command::Apply(args) => Box::pin(commands::definitions::apply(args)).await,
        Command::Completions(args) => commands::manual::completions(&args, &Cli::command()),
        Command::Man(args) => commands::manual::man(&args, Cli::command()),
        Command::Version(args) => commands::version::run(&args),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `visit` with the full name and the definition of every command.
    fn walk(name: &str, command: &clap::Command, visit: &mut impl FnMut(&str, &clap::Command)) {
        visit(name, command);
        for subcommand in command.get_subcommands().filter(|command| command.get_name() != "help") {
            walk(&format!("{name} {}", subcommand.get_name()), subcommand, visit);
        }
    }

    #[test]
    fn every_command_with_a_result_has_json_output() {
        let mut cli = Cli::command();
        cli.build();
        let mut without_json = Vec::new();
        walk("raftmq", &cli, &mut |name, command| {
            let is_output =
                |arg: &clap::Arg| arg.get_short() == Some('o') && arg.get_long() == Some("output");
            if !command.has_subcommands() && !command.get_arguments().any(is_output) {
                without_json.push(name.to_owned());
            }
        });
        // Servers have no result, and a completion script has the syntax of its shell.
        let expected = ["raftmq dev", "raftmq namesrv", "raftmq broker", "raftmq completions"];
        assert_eq!(without_json, expected);
    }

    #[test]
    fn help_does_not_wrap_an_example() {
        walk("raftmq", &Cli::command(), &mut |name, command| {
            let texts = [command.get_after_help(), command.get_after_long_help()];
            let text: String =
                texts.into_iter().flatten().map(|text| format!("{text}\n")).collect();
            for line in text.lines().filter(|line| line.starts_with("  ")) {
                assert!(line.chars().count() <= output::COLUMNS_MAX, "{name}: {line}");
            }
        });
    }

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
