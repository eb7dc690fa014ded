//! Tracks the Raft votes that each node has persisted, by observing its log events, and checks that
//! no node contradicts an earlier vote.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raftmq_env::{Process, trace};
use raftmq_raft_store::commit_log::VoteRecord;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// The `tracing` target that logs a `debug` event when a vote has become durable.
const VOTE_LOG_TARGET: &str = "raftmq_raft_store::log_store";

/// The last persisted vote of each node.
static PERSISTED_VOTES: Mutex<BTreeMap<u64, VoteRecord>> = Mutex::new(BTreeMap::new());

/// Installs a `tracing` subscriber that tracks votes and copies the nodes' warnings to the
/// simulation's event trace.
pub fn install_subscriber() {
    let votes = Targets::new().with_target(VOTE_LOG_TARGET, LevelFilter::DEBUG);
    let warnings = Targets::new().with_target("raftmq", LevelFilter::WARN);
    tracing_subscriber::registry()
        .with(VoteLayer.with_filter(votes))
        .with(WarningLayer.with_filter(warnings))
        .init();
}

/// Returns the last vote that `node_id` reported as durable.
pub fn last_persisted(node_id: u64) -> Option<VoteRecord> {
    PERSISTED_VOTES.lock().get(&node_id).copied()
}

/// Forgets the vote of a node whose data directory was replaced. It rejoins as a new member, so its
/// earlier votes do not bind it.
pub fn forget(node_id: u64) {
    PERSISTED_VOTES.lock().remove(&node_id);
}

struct WarningLayer;

impl<S: Subscriber> Layer<S> for WarningLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            text += &format!(" {field}={value:?}");
        });
        if let Some(process) = Process::try_current() {
            trace::record(format_args!("{process:?} warns:{text}"));
        }
    }
}

struct VoteLayer;

impl<S: Subscriber> Layer<S> for VoteLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let Some(process) = Process::try_current() else { return };
        let mut vote = VoteFields::default();
        event.record(&mut vote);
        if let (Some(term), Some(voted_for)) = (vote.term, vote.voted_for) {
            record_vote(
                process.node_id(),
                VoteRecord { term, node_id: voted_for, committed: vote.committed },
            );
        }
    }
}

fn record_vote(node_id: u64, vote: VoteRecord) {
    let before = PERSISTED_VOTES.lock().insert(node_id, vote);
    let Some(before) = before else { return };
    // A vote is `committed` once the node that it names has won the election. Within a term, a node
    // may replace an uncommitted vote with a committed one for the winner.
    let voted_twice = before.term == vote.term
        && before.node_id != vote.node_id
        && (before.committed || !vote.committed);
    if voted_twice || before.term > vote.term {
        trace::violation(format_args!("node {node_id} persisted {before:?} and then {vote:?}"));
    }
}

/// The fields of a vote log event.
#[derive(Default)]
struct VoteFields {
    term: Option<u64>,
    voted_for: Option<u64>,
    committed: bool,
}

impl Visit for VoteFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "term" => self.term = Some(value),
            "voted_for" => self.voted_for = Some(value),
            _ => (),
        }
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.committed |= field.name() == "elected" && value;
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}
