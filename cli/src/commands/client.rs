//! `raftmq client`: lists the connected clients with their rates, and disconnects one.

use std::collections::BTreeSet;

use clap::{Args, Subcommand, ValueEnum};
use raftmq_client::Admin;
use raftmq_ops::impact::missing_text;
use raftmq_proto::raftmq::list_clients_request::Order;
use raftmq_proto::raftmq::{
    ConnectedClient, DisconnectClientRequest, DisconnectClientResponse, ListClientsRequest,
    ListClientsResponse,
};
use raftmq_proto::rpc;

use crate::confirm::ConfirmArgs;
use crate::exit::{Exit, Failure};
use crate::output::{self, OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq client list                       the clients that send the most messages
  raftmq client list --sort bytes --search orders
  raftmq client list --all --output json
  raftmq client disconnect CLIENT          preview, and then close its connections";

/// The largest page of `ListClients`. A ranking is merged from the pages of the nodes, so a larger
/// page makes it more accurate.
const PAGE_SIZE: u32 = 100;

const REMEDIES: &str = "\
note: most clients reconnect within seconds; to stop one permanently, stop its process, or:
  limit its topic:           raftmq topic update TOPIC --max-send-rate RATE
  limit its consumer group:  raftmq group update GROUP --max-receive-rate RATE
  revoke its user:           raftmq user update USER --disabled true";

#[derive(Subcommand)]
pub enum ClientCommand {
    /// List the clients of all nodes, busiest first, with their rates over the last 10 s
    List(ListArgs),
    /// Close the connections of a client to all nodes; most clients then reconnect.
    ///
    /// To stop a client permanently, limit the rate of its topic or consumer group, or disable its user.
    Disconnect(DisconnectArgs),
}

#[derive(Args)]
pub struct ListArgs {
    /// List only clients whose id, address, user, topics or consumer groups contain this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Sort by the messages sent, the messages received, or the bytes in both directions
    #[arg(long, value_enum, default_value = "sent", value_name = "RATE")]
    sort: Sort,
    /// Maximum number of clients to list, 1 to 100
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_SIZE)), value_name = "COUNT")]
    limit: u32,
    /// List every client, in the order of their ids
    #[arg(long, conflicts_with_all = ["sort", "limit"])]
    all: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Sort {
    Sent,
    Received,
    Bytes,
}

#[derive(Args)]
pub struct DisconnectArgs {
    /// Client id printed by `raftmq client list`
    client_id: String,
    /// User of the client; required if the clients of several users have this id
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(crate) async fn run(
    command: ClientCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    match command {
        ClientCommand::List(list_args) => list(list_args, &admin, output).await,
        ClientCommand::Disconnect(selected) => disconnect(selected, &admin, output).await,
    }
}

async fn list(args: ListArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let order = match args.sort {
        _ if args.all => Order::Id,
        Sort::Sent => Order::Sent,
        Sort::Received => Order::Received,
        Sort::Bytes => Order::Bytes,
    };
    let request = ListClientsRequest {
        search: args.search.unwrap_or_default(),
        order: order.into(),
        count: PAGE_SIZE,
        ..Default::default()
    };
    let mut listed = admin.call(request.clone(), rpc::LIST_CLIENTS).await?;
    let mut missing_nodes: BTreeSet<_> = silent_nodes(&listed).collect();
    while !listed.next.is_empty() {
        let request = ListClientsRequest { after: listed.next, ..request.clone() };
        let page = admin.call(request, rpc::LIST_CLIENTS).await?;
        missing_nodes.extend(silent_nodes(&page));
        listed.clients.extend(page.clients);
        listed.missing_broker_groups.extend(page.missing_broker_groups);
        listed.next = page.next;
    }
    listed.missing_broker_groups.sort_by(|left, right| left.name.cmp(&right.name));
    listed.missing_broker_groups.dedup_by(|left, right| left.name == right.name);
    let limit = args.limit as usize;
    let is_truncated = !args.all && listed.clients.len() > limit;
    let warning = |node: &String| {
        format!("warning: node {node} did not respond, so its clients and their rates are missing")
    };
    let mut notes: Vec<_> = missing_nodes.iter().map(warning).collect();
    if is_truncated {
        listed.clients.truncate(limit);
        notes.push("more clients are connected; add --limit, --search or --all".to_owned());
    }
    let text = |listed: &ListClientsResponse| list_text(&listed.clients) + &output::lines(notes);
    output.print_list(&listed, listed.clients.is_empty(), &listed.missing_broker_groups, text)
}

fn silent_nodes(page: &ListClientsResponse) -> impl Iterator<Item = String> {
    let silent = page.nodes.iter().filter(|node| node.client_count.is_none());
    silent.map(|node| node.node.clone())
}

fn list_text(clients: &[ConnectedClient]) -> String {
    let mut table = Table::new(clients).column("CLIENT", |client| &client.client_id);
    if clients.iter().any(|client| !client.user.is_empty()) {
        table = table.column("USER", |client| &client.user);
    }
    table
        .column("PROTOCOL", |client| &client.protocol)
        .column("HOST", host)
        .column(">SENT/S", |client| rate(client.sent_per_second))
        .column(">RECEIVED/S", |client| rate(client.received_per_second))
        .column(">BYTES/S", |client| {
            output::bytes((client.sent_bytes_per_second + client.received_bytes_per_second) as u64)
        })
        .column("SENDS TO", |client| first_of(&client.published_topics))
        .column("GROUP", |client| first_of(&client.groups))
        .text_or("no matching client is connected\n")
}

fn rate(per_second: f64) -> String {
    let decimals = usize::from(per_second > 0.0 && per_second < 10.0);
    format!("{per_second:.decimals$}")
}

fn host(client: &ConnectedClient) -> &str {
    let address = client.connections.first().map_or("", |connection| &connection.address);
    raftmq_ops::diagnose::host(address)
}

/// Returns the first of `names`, and the number of the others.
fn first_of(names: &[String]) -> String {
    match names {
        [] => "-".to_owned(),
        [name] => name.clone(),
        [name, others @ ..] => format!("{name} +{}", others.len()),
    }
}

async fn disconnect(
    args: DisconnectArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let DisconnectArgs { client_id, user, confirm } = args;
    let mut request = DisconnectClientRequest {
        client_id: client_id.clone(),
        user: user.unwrap_or_default(),
        execute: false,
    };
    let preview = admin.call(request.clone(), rpc::DISCONNECT_CLIENT).await?;
    let users: BTreeSet<_> = preview.connections.iter().map(|found| found.user.as_str()).collect();
    if users.len() > 1 {
        let users = Vec::from_iter(users).join(", ");
        let text = format!("the clients of several users have the id {client_id}: {users}");
        return Err(Failure::usage(text).hint("select one with --user"));
    }
    if let Some(user) = users.first() {
        request.user = (*user).to_owned();
    }
    let question = format!("Disconnect client {client_id}?");
    confirm.confirm_response(output, &preview, preview_text(&preview), &question)?;

    request.execute = true;
    let closed = admin.call(request, rpc::DISCONNECT_CLIENT).await?;
    let count: u32 = closed.connections.iter().map(|closed| closed.connection_count).sum();
    let summary = format!("closed {} of client {client_id}", output::plural(count, "connection"));
    output.print_response(&closed, |_| output::lines([summary]) + REMEDIES)?;
    if !closed.missing_nodes.is_empty() {
        let nodes = closed.missing_nodes.join(", ");
        let text =
            format!("the client may still be connected to nodes that did not respond: {nodes}");
        return Err(Failure::new(Exit::Unavailable, text));
    }
    Failure::check_complete(&closed.missing_broker_groups)
}

fn preview_text(preview: &DisconnectClientResponse) -> String {
    let mut table = Table::new(&preview.connections).column("NODE", |found| &found.node);
    if preview.connections.iter().any(|found| !found.user.is_empty()) {
        table = table.column("USER", |found| &found.user);
    }
    let table = table.column(">CONNECTIONS", |found| found.connection_count);
    let warnings =
        preview.missing_nodes.iter().map(|node| format!("warning: node {node} did not respond"));
    table.text_or("")
        + "the client's pending requests will fail, and its unacknowledged messages can be redelivered\n"
        + &output::lines(warnings)
        + &missing_text(&preview.missing_broker_groups)
}
