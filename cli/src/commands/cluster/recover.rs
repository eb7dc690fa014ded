//! `raftmq cluster recover`: a new group from what is left of one whose majority is gone for good.
//!
//! What only the lost nodes had is lost, so this is refused while one of them, or a survivor, may still run. It is also
//! refused where it was done before: one group would split into two.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::Args;
use futures::future::join_all;
use raftmq_broker::command;
use raftmq_proto::names;
use raftmq_raft_store::commit_log::inspect::Damage;
use raftmq_raft_store::offline::Survivor;
use serde::Serialize;

use crate::exit::Exit;
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;
use crate::output::Table;
use crate::progress::LogProgress;

#[derive(Args)]
pub struct RecoverArgs {
    /// Data directory of a surviving node; repeat it for each one that this machine can read
    #[arg(long = "data-dir", required = true, value_name = "DIRECTORY")]
    data_dirs: Vec<PathBuf>,

    /// Run the recovery; without this, the command only shows what each node has
    #[arg(long, requires = "broker_group_id")]
    execute: bool,

    /// The id of the old broker group, as this command shows it without --execute
    #[arg(long = "group-id", value_name = "ID")]
    broker_group_id: Option<String>,

    /// Use a node whose data is damaged, and give up what this command shows under DAMAGE
    #[arg(long, requires = "execute")]
    accept_damage: bool,
}

#[derive(Serialize)]
struct View {
    #[serde(rename = "group_id")]
    broker_group_id: String,
    /// The one with most, first.
    nodes: Vec<NodeView>,
    /// Its next start makes a new group.
    executed: bool,
}

#[derive(Serialize)]
struct NodeView {
    data_dir: String,
    node_id: u64,
    first_index: u64,
    last_index: u64,
    last_term: u64,
    /// Entries before the last one that cannot be read.
    gap_entries: u64,
    /// When its last command was written: what was acknowledged later may be missing.
    last_written: String,
    /// Where its log cannot be read; of the first node also the newer entries that another one has.
    damages: Vec<String>,
}

pub async fn run(args: RecoverArgs, output: OutputArgs) -> Result<(), Failure> {
    let survivors = args.data_dirs.iter().map(|directory| read(directory, output));
    let mut survivors = survivors.collect::<Result<Vec<_>, _>>()?;
    survivors.sort_by_cached_key(|survivor| NodeView::from(survivor).rank());
    let broker_group_ids =
        Vec::from_iter(survivors.iter().map(|it| format!("{:016x}", it.group_id)));
    let broker_group_id = broker_group_ids[0].clone();
    if let Some(other) = broker_group_ids.iter().find(|other| **other != broker_group_id) {
        let text = format!("these are nodes of two broker groups: {broker_group_id} and {other}");
        return Err(Failure::usage(text));
    }
    let mut nodes = Vec::from_iter(survivors.iter().map(NodeView::from));
    let lacking = newer_entries(&nodes);
    nodes[0].damages.extend(lacking);
    let view = View { broker_group_id, nodes, executed: args.execute };
    if args.execute {
        if args.broker_group_id.as_ref() != Some(&view.broker_group_id) {
            let text = format!(
                "--group-id is not that of this broker group, which is {}",
                view.broker_group_id
            );
            return Err(Failure::usage(text));
        }
        let best = survivors.remove(0);
        check_that_nobody_runs(&best, &survivors).await?;
        let damage = view.nodes[0].damages.join("; ");
        if !damage.is_empty() && !args.accept_damage {
            let text = format!("the data of node {} is damaged: {damage}", best.node_id);
            return Err(Failure::failed(text).hint(
                "another node or a backup may have more. To give up what is named here, add --accept-damage",
            ));
        }
        let accepted = match damage.is_empty() {
            true => damage,
            false => format!(", with this damage: {damage}"),
        };
        let origin = format!(
            "made by `raftmq cluster recover` at {} from node {} of group {}, whose last entry is {} of term {}{accepted}\n",
            output::time(SystemTime::now()),
            best.node_id,
            view.broker_group_id,
            best.last.index,
            best.last.term
        );
        best.begin_new_group(&origin)?;
    }
    output.print(&view, text)
}

/// What the first node lacks of the newest entries. A node with large gaps ranks lower, but they may be in what was consumed long ago.
fn newer_entries(nodes: &[NodeView]) -> Option<String> {
    let newest = nodes.iter().max_by_key(|node| (node.last_term, node.last_index))?;
    let count = newest.last_index.checked_sub(nodes[0].last_index).filter(|count| *count > 0)?;
    Some(format!("it lacks the {count} newest entries, which node {} has", newest.node_id))
}

fn read(directory: &Path, output: OutputArgs) -> Result<Survivor, Failure> {
    let mut progress = LogProgress::new(output, directory);
    Survivor::read(directory, |entry| progress.show(entry)).map_err(|error| {
        let exit = match error.kind() {
            std::io::ErrorKind::ResourceBusy => Exit::Unavailable,
            _ => Exit::Failed,
        };
        Failure::new(exit, format!("could not use {}: {error}", directory.display()))
    })
}

/// A majority that comes back would continue as the old group, beside the new one.
async fn check_that_nobody_runs(best: &Survivor, others: &[Survivor]) -> Result<(), Failure> {
    let survivors = std::iter::once(best).chain(others);
    let members: BTreeSet<_> = survivors.flat_map(|it| &it.members).collect();
    let asked = members.into_iter().map(async |(node_id, address)| {
        let objection = best.objection(address).await?;
        Some(format!("node {node_id} at {address} {objection}"))
    });
    let objections: Vec<String> = join_all(asked).await.into_iter().flatten().collect();
    if objections.is_empty() {
        return Ok(());
    }
    let text = format!("there must be no other broker group: {}", objections.join(", "));
    Err(Failure::new(Exit::Unavailable, text).hint(
        "if a majority of the broker group can start, start it; otherwise stop these first. Add this node to a new group that \
         is there already",
    ))
}

impl NodeView {
    /// The lowest is that of the node with the most that can be read; of two with as much, that of the one with less damage.
    /// The term comes first: the last entries of an earlier one may never have been acknowledged.
    fn rank(&self) -> (Reverse<(u64, u64)>, usize) {
        let usable = self.last_index.saturating_sub(self.gap_entries);
        (Reverse((self.last_term, usable)), self.damages.len())
    }
}

impl From<&Survivor> for NodeView {
    fn from(survivor: &Survivor) -> Self {
        let damages = survivor.damages.iter();
        let gaps = damages.clone().filter(|damage| damage.entries.start < survivor.last.index);
        Self {
            data_dir: survivor.directory.display().to_string(),
            node_id: survivor.node_id,
            first_index: survivor.first_index,
            last_index: survivor.last.index,
            last_term: survivor.last.term,
            gap_entries: gaps.map(entry_count).sum(),
            last_written: match command::entry_time_ms(&survivor.last_commands) {
                Some(time_ms) => output::time_ms(time_ms),
                None => String::new(),
            },
            damages: damages.map(damage_text).collect(),
        }
    }
}

fn entry_count(damage: &Damage) -> u64 {
    damage.entries.end.saturating_sub(damage.entries.start)
}

fn damage_text(damage: &Damage) -> String {
    let Damage { path, offset, rest_bytes, entries, what } = damage;
    let bytes = match rest_bytes {
        0 => String::new(),
        _ => format!(
            ", and up to {rest_bytes} bytes from offset {offset} to the end of the file are lost"
        ),
    };
    let entries = match entry_count(damage) {
        0 => String::new(),
        count => format!(" ({count} entries, {} to {})", entries.start, entries.end - 1),
    };
    format!("{}: {what}{bytes}{entries}", path.display())
}

fn text(view: &View) -> String {
    let mut table = Table::new([
        ">NODE",
        ">FIRST",
        ">LAST",
        ">TERM",
        ">GAPS",
        "LAST WRITTEN",
        "DATA",
        "DAMAGE",
    ]);
    for node in &view.nodes {
        table.row([
            node.node_id.to_string(),
            node.first_index.to_string(),
            node.last_index.to_string(),
            node.last_term.to_string(),
            node.gap_entries.to_string(),
            node.last_written.clone(),
            node.data_dir.clone(),
            node.damages.join("; "),
        ]);
    }
    let Some(best) = view.nodes.first() else { return String::new() };
    let (more, accept) = match best.damages.is_empty() {
        true => ("", ""),
        false => (" DAMAGE says what else may be.", " --accept-damage"),
    };
    let next = match view.executed {
        true => format!(
            "The next start of node {} makes a new broker group of what it has. Start every other node with an empty data \
             directory, and add it: raftmq cluster add-node HOST:PORT",
            best.node_id
        ),
        false => format!(
            "Node {} has the most. What the broker group acknowledged after {} may be missing there.{more} If no \
             majority can ever start again, make a new broker group of it:\n  raftmq cluster recover --data-dir {} --execute --group-id {}{accept}",
            best.node_id,
            best.last_written,
            names::quoted(&best.data_dir),
            view.broker_group_id
        ),
    };
    format!("broker group {}\n{table}\n{next}\n", view.broker_group_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_says_how_much_is_lost_with_it() {
        let told = |rest_bytes, entries| {
            let (path, what) = ("a".into(), "bad".into());
            damage_text(&Damage { path, offset: 9, rest_bytes, entries, what })
        };
        assert_eq!(told(0, 0..0), "a: bad");
        let told = told(700, 4..7);
        assert!(told.contains("700 bytes from offset 9"), "{told}");
        assert!(told.contains("3 entries, 4 to 6"), "{told}");
    }

    #[test]
    fn the_node_with_the_most_that_can_be_read_is_chosen() {
        let node = |last_term, last_index, damages: &[&str]| NodeView {
            data_dir: String::new(),
            node_id: 1,
            first_index: 0,
            last_index,
            last_term,
            gap_entries: 2 * damages.len() as u64,
            last_written: String::new(),
            damages: damages.iter().map(|it| (*it).to_owned()).collect(),
        };
        let lacks = ["entries 3 to 4 are missing"];
        assert!(node(2, 5, &[]).rank() < node(2, 6, &lacks).rank());
        assert!(node(2, 5, &[]).rank() < node(2, 7, &lacks).rank());
        assert!(node(2, 8, &lacks).rank() < node(2, 5, &[]).rank());
        assert!(node(3, 4, &[]).rank() < node(2, 5, &[]).rank());
        let newer = newer_entries(&[node(2, 5, &[]), node(2, 6, &lacks)]);
        assert!(newer.unwrap().contains("the 1 newest entries"));
        assert_eq!(newer_entries(&[node(3, 4, &[]), node(2, 5, &[])]), None);
        let view =
            |node| View { broker_group_id: String::new(), nodes: vec![node], executed: false };
        assert!(text(&view(node(2, 5, &lacks))).contains("DAMAGE says"));
        assert!(text(&view(node(2, 5, &lacks))).contains("--accept-damage"));
        assert!(!text(&view(node(2, 5, &[]))).contains("DAMAGE says"));
    }
}
