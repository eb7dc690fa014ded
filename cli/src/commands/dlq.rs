//! `raftmq dlq`: inspects, redrives and purges dead letters, the messages that have exhausted a
//! consumer group's delivery attempts.

mod peek;
mod sweep;

use clap::Subcommand;
use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::{DeadLetterQueueStatus, DeadLettersRequest, ListDeadLettersRequest};
use raftmq_proto::rpc;

use self::sweep::SweepAction;
use crate::exit::Failure;
use crate::output;
use crate::output::{OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq dlq list
  raftmq dlq peek readers --count 3
  raftmq dlq redrive readers                      count the messages, then ask for confirmation
  raftmq dlq redrive readers --rate 100/s --execute
  raftmq dlq redrive readers --offset 3,7         only these dead letters
  raftmq dlq purge readers --topic orders --filter 'stale' --execute

Consumers can receive dead letters like any other message, from the topic %DLQ%<group>.";

#[derive(Subcommand)]
pub enum DlqCommand {
    /// List the consumer groups that have dead letters
    List,
    /// Show the dead letters of a consumer group
    Peek(peek::PeekArgs),
    /// Deliver dead letters again, only to their own consumer group; asks for confirmation
    Redrive(sweep::SweepArgs),
    /// Delete dead letters permanently; asks for confirmation
    Purge(sweep::SweepArgs),
}

pub(crate) async fn run(
    command: DlqCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        DlqCommand::List => {
            let request = ListDeadLettersRequest {};
            let listed = admin.call(request, rpc::LIST_DEAD_LETTERS).await?;
            let is_empty = listed.queues.is_empty();
            let missing = &listed.missing_broker_groups;
            output.print_list(&listed, is_empty, missing, |listed| list_text(&listed.queues))
        }
        DlqCommand::Peek(peek) => peek::run(peek, &admin, output).await,
        DlqCommand::Redrive(args) => sweep::run(SweepAction::Redrive, args, &admin, output).await,
        DlqCommand::Purge(args) => sweep::run(SweepAction::Purge, args, &admin, output).await,
    }
}

/// Fails if no broker group knows the consumer group. A missing dead-letter topic does not prove
/// that, because the topic is created with the first dead letter.
async fn check_group(admin: &Admin, group: &str) -> Result<(), AdminError> {
    let request = DeadLettersRequest { group: group.to_owned(), ..Default::default() };
    admin.call(request, rpc::PURGE_DEAD_LETTERS).await.map(drop)
}

fn list_text(queues: &[DeadLetterQueueStatus]) -> String {
    Table::new(queues)
        .column("GROUP", |queue| &queue.group)
        .column(">DEAD LETTERS", |queue| queue.count)
        .column("OLDEST", |queue| output::time_ms(queue.oldest_stored_ms))
        .column("NEWEST", |queue| output::time_ms(queue.newest_stored_ms))
        .text_or("no group has dead letters")
}
