//! `raftmq message`: sends, receives and inspects messages from the command line.

mod export;
mod find;
mod history;
mod import;
mod peek;
mod pull;
mod recall;
mod receive;
mod send;

use clap::{Args, Subcommand};

use crate::exit::Failure;
use crate::output::OutputArgs;

const AFTER_HELP: &str = "\
Examples:
  raftmq message send demo 'hello' --tag greeting --property lang=en
  raftmq message send demo - < file              read the body from standard input
  raftmq message send demo --lines < file        send one message per line
  raftmq message send reminders 'now' --delay 90s    prints a recall handle
  raftmq message recall reminders HANDLE
  raftmq message receive demo --group readers --count 10 --wait 20s
  raftmq message receive demo --group readers --filter 'greeting || farewell' --no-ack
  raftmq message receive demo --group readers --sql \"region = 'eu' AND size > 3\"
  raftmq message receive demo --group readers --follow   until Ctrl-C
  raftmq message pull demo --group readers --queue 0 --offset 100
  raftmq message peek demo --count 3             show messages without consuming them
  raftmq message find demo --id ID --history     show its location and delivery history
  raftmq message find demo --key order-17
  raftmq message find demo --filter greeting --property region=eu --body 'hello'
  raftmq message find demo --follow              show new messages without consuming them
  raftmq message find demo --from 2026-01-31T10:00:00Z --to 2026-01-31T10:05:00Z
  raftmq message export demo --from 2h > demo.jsonl    all fields, as JSON Lines
  raftmq message import demo.jsonl --topic orders";

/// Send, receive and inspect messages.
///
/// send, recall, receive and pull behave like an official client: they fetch the topic's route from
/// --endpoint and then connect to the brokers in the route. The others use the admin ports
/// that --endpoint leads to.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct MessageArgs {
    #[command(subcommand)]
    command: MessageCommand,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum MessageCommand {
    /// Send a message and show where it was stored
    Send(send::SendArgs),
    /// Recall a delayed message before it is delivered
    Recall(recall::RecallArgs),
    /// Receive messages for a consumer group and acknowledge them
    Receive(receive::ReceiveArgs),
    /// Read a queue from an offset, like a pull consumer that manages its own offsets
    Pull(pull::PullArgs),
    /// Show stored messages without consuming them
    Peek(peek::PeekArgs),
    /// Search or follow the messages of a topic, and show their delivery history
    Find(find::FindArgs),
    /// Write the messages of a topic, or dead letters, as JSON Lines with all their fields
    Export(export::ExportArgs),
    /// Send the messages of a file in the format of `message export`
    Import(import::ImportArgs),
}

pub(crate) async fn run(args: MessageArgs) -> Result<(), Failure> {
    let endpoints = match &args.command {
        MessageCommand::Send(send) => send.endpoint.endpoints(),
        MessageCommand::Recall(recall) => recall.endpoint.endpoints(),
        MessageCommand::Receive(receive) => receive.endpoint.endpoints(),
        MessageCommand::Pull(pull) => pull.endpoint.endpoints(),
        // The others use admin ports instead of routes.
        _ => Vec::new(),
    };
    let result = match args.command {
        MessageCommand::Send(send) => send::run(send, args.output).await,
        MessageCommand::Recall(recall) => recall::run(recall, args.output).await,
        MessageCommand::Receive(receive) => receive::run(receive, args.output).await,
        MessageCommand::Pull(pull) => pull::run(pull, args.output).await,
        MessageCommand::Peek(peek) => peek::run(peek, args.output).await,
        MessageCommand::Find(find) => find::run(find, args.output).await,
        MessageCommand::Export(export) => export::run(export, args.output).await,
        MessageCommand::Import(import) => import::run(import, args.output).await,
    };
    result.map_err(|failure| failure.behind(&endpoints))
}
