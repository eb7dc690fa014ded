//! A new group that begins with the data of another one: from a backup, or from a surviving node after its group lost
//! the majority for good.
//!
//! The file `new-group` in the data directory requests it. The next start draws new ids for group and volume, and adds
//! an entry to the log after which this node is the only member; other nodes join as usual. Nodes of the old group and
//! of the new one refuse each other's messages, since these name the group. Entries that the log lacks are given up.
//!
//! At the end the file is renamed to `group-` and the id of the new group, and stays as a record of where the data
//! comes from. After a crash before that, the next start begins again, with another id.
//!
//! The file `restoring` marks a directory into which a backup is being restored: no node starts there until `new-group`
//! exists.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use openraft::EntryPayload;
use raftmq_env::fs;

use super::RaftConfig;
use super::StartError;
use super::bootstrap;
use super::start::START_OVER;
use crate::commit_log;
use crate::commit_log::CommitLog;
use crate::commit_log::Identity;
use crate::commit_log::LogConfig;
use crate::commit_log::VoteRecord;
use crate::files;
use crate::snapshot::Incoming;
use crate::types;
use crate::types::Entry;
use crate::types::Membership;

const REQUEST: &str = "new-group";
const RESTORING: &str = "restoring";

/// Keeps nodes from starting in `directory` until a new group is requested there.
pub(crate) fn reserve(directory: &Path) -> io::Result<()> {
    files::write_durably(&directory.join(RESTORING), &[])
}

/// Requests that the next start makes a new group of the data in `directory`, which must be durable. `origin` tells
/// operators later where the data comes from.
pub(crate) fn request(directory: &Path, origin: &str) -> io::Result<()> {
    let part = directory.join("new-group.part");
    files::write_durably(&part, origin.as_bytes())?;
    fs::rename(part, directory.join(REQUEST))?;
    fs::File::open(directory)?.sync_all()
}

pub(super) fn is_requested(directory: &Path) -> bool {
    fs::metadata(directory.join(REQUEST)).is_ok()
}

/// Whether a backup is being restored into `directory`, or was until somebody interrupted it.
pub(crate) fn is_half_restored(directory: &Path) -> bool {
    !is_requested(directory) && fs::metadata(directory.join(RESTORING)).is_ok()
}

/// If a new group is to be made, gives it the log that `log` describes, which nobody has open. Returns the id.
pub(super) fn begin(directory: &Path, log: &LogConfig) -> Result<Option<u64>, StartError> {
    if is_half_restored(directory) {
        return Err(StartError::Restoring(directory.to_owned()));
    }
    if !is_requested(directory) {
        return Ok(None);
    }
    let group_id = bootstrap::new_group_id();
    // A snapshot may have arrived before the node went down. It is installed next.
    let staged = Incoming::new(directory.join("incoming")).log_directory();
    commit_log::claim(log, &staged, group_id)?;
    Ok(Some(group_id))
}

/// Makes this node the only member.
pub(super) async fn finish(config: &RaftConfig, log: &CommitLog, group_id: u64) -> io::Result<()> {
    let nothing = || io::Error::other("there is no log from which a new group could begin");
    let last = log.last().ok_or_else(nothing)?;
    let identity = Identity { is_member: true, has_others: false, ..log.identity() };
    log.store_identity(identity).await?;
    let node_id = config.node_id;
    let own = config.own_node(log.identity().volume());
    let membership =
        Membership::new(vec![BTreeSet::from([node_id])], BTreeMap::from([(node_id, own)]));
    let payload = EntryPayload::Membership(membership.map_err(io::Error::other)?);
    let entry = Entry { log_id: types::log_id(last.term, last.index + 1), payload };
    log.append(vec![types::entry_frame(&entry)], |_| ()).await?;
    log.flush().await?;
    // The next term is later than that of every entry.
    let term = log.vote().map_or(0, |vote| vote.term).max(last.term);
    log.store_vote(VoteRecord { term, node_id, committed: false }).await?;
    let directory = &config.directory;
    for name in [RESTORING, START_OVER] {
        files::remove_file_if_there(&directory.join(name))?;
    }
    // First, since they count again without the request.
    fs::File::open(directory)?.sync_all()?;
    let origin = fs::read(directory.join(REQUEST))?;
    fs::rename(directory.join(REQUEST), directory.join(format!("group-{group_id:016x}")))?;
    fs::File::open(directory)?.sync_all()?;
    tracing::warn!(
        target: "audit",
        group_id = format!("{group_id:016x}"),
        origin = String::from_utf8_lossy(&origin).trim(),
        ?last,
        "this node begins a new group with the data of another one"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_only_half_restored_is_no_group() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let log = LogConfig::for_test(directory.join("log"));
        fs::create_dir_all(&log.directory).unwrap();
        assert!(matches!(begin(directory, &log), Ok(None)));
        reserve(directory).unwrap();
        assert!(matches!(begin(directory, &log), Err(StartError::Restoring(_))));
        request(directory, "of a test").unwrap();
        // After a crash on the way it is another group.
        let ids = [(); 2].map(|()| begin(directory, &log).unwrap().unwrap());
        assert_ne!(ids[0], ids[1]);
    }
}
