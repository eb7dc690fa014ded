//! `raftmq audit`: searches and exports the audit trail.

use clap::{Args, ValueEnum};
use raftmq_proto::raftmq::{AuditEvent, SearchAuditRequest, audit_event};
use raftmq_proto::rpc;

use super::AdminArgs;
use crate::exit::Failure;
use crate::output::{self, Format, OutputArgs};
use crate::parse;

const AFTER_HELP: &str = "\
Examples:
  raftmq audit                                     the newest events
  raftmq audit --user ann --kind change --from 7d
  raftmq audit --contains orders --kind read       who has read the messages of a topic
  raftmq audit --all --output json > audit.jsonl   export the whole trail

Only a cluster with require_auth keeps a trail. See docs/guides/security.md#audit-trail.";

/// The number of events that one request returns from each broker group.
const PAGE_MAX: u32 = 1000;

/// Search or export the audit trail: changes, reads of messages, and denied requests.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct AuditArgs {
    /// Only events of this kind
    #[arg(long, value_enum, ignore_case = true)]
    kind: Option<Kind>,
    /// Only events of this user or person
    #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
    user: String,
    /// Only events that contain this text, such as a topic or an operation (case-sensitive)
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    contains: String,
    /// Only events at or after this time: '2026-01-31 10:00' (local time) or 10m (ten minutes ago)
    #[arg(long, value_parser = parse::past_time_ms, value_name = "TIME")]
    from: Option<u64>,
    /// Only events before this time
    #[arg(long, value_parser = parse::past_time_ms, value_name = "TIME")]
    to: Option<u64>,
    /// Number of the newest events to show
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// Show all events, starting with the oldest
    #[arg(long, conflicts_with = "count")]
    all: bool,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    /// A change, or its failure
    Change,
    /// A read of message bodies, users or backups, or a sign-in
    Read,
    /// A request that was not authenticated or not authorized
    Denial,
}

pub(crate) async fn run(args: AuditArgs) -> Result<(), Failure> {
    let kind = args.kind.map(|kind| match kind {
        Kind::Change => audit_event::Kind::Change.into(),
        Kind::Read => audit_event::Kind::Read.into(),
        Kind::Denial => audit_event::Kind::Denial.into(),
    });
    let (from_ms, to_ms) = parse::time_range(args.from, args.to)?;
    let mut request = SearchAuditRequest {
        from_ms,
        to_ms,
        kind,
        actor: args.user,
        search: args.contains,
        oldest_first: args.all,
        cursor: String::new(),
        count: PAGE_MAX,
    };
    let admin = args.admin.admin();
    let print = |event: &AuditEvent| args.output.print_response(event, text);
    let mut events = Vec::new();
    let mut missing = Vec::new();
    let mut count = 0;
    loop {
        let page = admin.call(request.clone(), rpc::SEARCH_AUDIT).await?;
        count += page.events.len();
        if args.all {
            page.events.iter().try_for_each(print)?;
        } else {
            events.extend(page.events);
        }
        missing = if missing.is_empty() { page.missing_broker_groups } else { missing };
        request.cursor = page.cursor;
        if !page.has_more || events.len() >= args.count as usize {
            break;
        }
    }
    events.reverse();
    events.sort_by_key(|event| event.time_ms);
    events[events.len().saturating_sub(args.count as usize)..].iter().try_for_each(print)?;
    Failure::check_complete(&missing)?;
    if count == 0 && args.output.output == Format::Text {
        output::print("no events found; only a cluster with require_auth keeps an audit trail\n")?;
    }
    Ok(())
}

fn text(event: &AuditEvent) -> String {
    let AuditEvent { time_ms, user, person, address, operation, request, error, count, .. } = event;
    let kind = match event.kind() {
        audit_event::Kind::Change if error.is_empty() => "change",
        audit_event::Kind::Change => "failed",
        audit_event::Kind::Read => "read  ",
        audit_event::Kind::Denial => "denial",
    };
    let user = if user.is_empty() { "nobody" } else { user };
    let who = if person.is_empty() { user.to_owned() } else { format!("{person} as {user}") };
    let repeated = if *count > 1 { format!("({count} times)") } else { String::new() };
    let time = output::time_ms(*time_ms);
    let parts = [&time, kind, &who, address, operation, request, error, &repeated];
    output::lines([Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("  ")])
}
