//! `raftmq transaction`: lists, commits and rolls back pending transactions.

use clap::{Args, Subcommand};
use raftmq_client::Admin;
use raftmq_proto::raftmq::resolve_transaction_request::Resolution;
use raftmq_proto::raftmq::{
    ListTransactionsRequest, ListTransactionsResponse, ResolveTransactionRequest,
};
use raftmq_proto::rpc;

use crate::exit::Failure;
use crate::output;
use crate::output::{OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq transaction list                  oldest first
  raftmq transaction list --topic orders --output json
  raftmq transaction commit orders 7F0000010A2B
  raftmq transaction rollback orders 7F0000010A2B

The broker checks a pending transaction with its producers. After `transaction_check_max` unresolved
checks, the transaction expires, and is rolled back a week later unless an operator commits it.
While no producer is connected, the transaction waits.";

#[derive(Subcommand)]
pub enum TransactionCommand {
    /// List pending transactions, oldest first
    List {
        /// List only the transactions of this topic
        #[arg(long)]
        topic: Option<String>,
        /// Maximum number of transactions to list, 1 to 1000
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
        count: u32,
    },
    /// Commit a pending transaction in place of its producer, which delivers its message
    Commit(ResolveArgs),
    /// Roll back a pending transaction in place of its producer, which discards its message
    Rollback(ResolveArgs),
}

#[derive(Args)]
pub struct ResolveArgs {
    /// Topic of the transaction
    topic: String,

    /// Transaction id printed by `raftmq transaction list`
    transaction_id: String,
}

pub(crate) async fn run(
    command: TransactionCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        TransactionCommand::List { topic, count } => {
            let request = ListTransactionsRequest { topic: topic.unwrap_or_default(), count };
            let listed = admin.call(request, rpc::LIST_TRANSACTIONS).await?;
            let is_empty = listed.total_count == 0;
            let missing = &listed.missing_broker_groups;
            output.print_list(&listed, is_empty, missing, text)
        }
        TransactionCommand::Commit(args) => resolve(&admin, args, Resolution::Commit, output).await,
        TransactionCommand::Rollback(args) => {
            resolve(&admin, args, Resolution::Rollback, output).await
        }
    }
}

/// Ends the transaction in every broker group that has it. A send that was retried may have stored
/// its half message in several.
async fn resolve(
    admin: &Admin,
    ResolveArgs { topic, transaction_id }: ResolveArgs,
    resolution: Resolution,
    output: OutputArgs,
) -> Result<(), Failure> {
    let outcome = if resolution == Resolution::Commit { "committed" } else { "rolled back" };
    let text = format!("transaction {transaction_id} of topic {topic} is {outcome}");
    let request =
        ResolveTransactionRequest { topic, transaction_id, resolution: resolution.into() };
    let resolved = admin.call(request, rpc::RESOLVE_TRANSACTION).await?;
    output.print_response(&resolved, |_| output::lines([text]))?;
    Failure::check_complete(&resolved.missing_broker_groups)
}

fn text(list: &ListTransactionsResponse) -> String {
    if list.total_count == 0 {
        return "no transaction is pending".to_owned();
    }
    let table = Table::new(&list.transactions)
        .column("TOPIC", |transaction| &transaction.topic)
        .column("TRANSACTION", |transaction| &transaction.transaction_id)
        .column(">PENDING", |transaction| output::duration_ms(transaction.pending_ms))
        .column(">CHECKS", |transaction| transaction.checks)
        .column("NEXT CHECK", |transaction| {
            let time = output::time_ms(transaction.next_check_ms);
            match (transaction.is_expired, transaction.next_check_ms) {
                (true, 0) => "none; waits for a decision".to_owned(),
                (true, _) => format!("expired; kept until {time}"),
                (false, _) => time,
            }
        })
        .column("FROM", |transaction| &transaction.born_host);
    let shown = list.transactions.len() as u64;
    let rest = match list.total_count.saturating_sub(shown) {
        0 => String::new(),
        _ => format!(", the oldest {shown} are shown"),
    };
    format!("{table}\n{} pending{rest}\n", crate::output::plural(list.total_count, "transaction"))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::Transaction;

    use super::*;

    #[test]
    fn pending_transactions_are_listed_with_their_age() {
        let transaction = Transaction { pending_ms: 90_000, checks: 3, ..Transaction::default() };
        let list = |total_count| {
            let transactions = vec![transaction.clone()];
            text(&ListTransactionsResponse { transactions, total_count, ..Default::default() })
        };
        assert!(list(1).contains("90.0 s"), "{}", list(1));
        assert!(list(1).ends_with("\n1 transaction pending\n"));
        assert!(list(7).ends_with("7 transactions pending, the oldest 1 are shown\n"));
    }
}
