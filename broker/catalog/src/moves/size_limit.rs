//! Checks that a broker group can store moved messages: they must neither fill its disks nor make
//! `retention_size` delete unconsumed messages.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_core::node::storage::{TopicUsage, live_bytes_max};
use raftmq_core::request::RequestError;
use raftmq_proto::raftmq::{self as wire, MovePhase};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The capacity that stays free for entry headers and for the commands that end a move.
const MARGIN_BYTES: u64 = 64 << 10;
/// The time for which a measured capacity is reused.
const MEASUREMENT_TTL: Duration = Duration::from_secs(1);

/// The size of messages that move.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct MovedSize {
    /// The size of all messages.
    pub stored_bytes: u64,
    /// The space that the live ones take in a log.
    pub live_bytes: u64,
}

impl MovedSize {
    pub(crate) fn of(usage: &TopicUsage) -> Self {
        Self { stored_bytes: usage.stored_bytes, live_bytes: usage.live.log_bytes() }
    }
}

impl std::ops::Add for MovedSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            stored_bytes: self.stored_bytes.saturating_add(other.stored_bytes),
            live_bytes: self.live_bytes.saturating_add(other.live_bytes),
        }
    }
}

/// The space of a broker group, in bytes. Consumed messages count as free, because the cleaner deletes them
/// when it needs their space.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Capacity {
    /// The setting `retention_size`, or 0 for no limit.
    size_limit: u64,
    log_bytes: u64,
    live_bytes: u64,
    /// The free space of the disks above the level at which the cleaner discards unfinished copies, or
    /// `None` with tiered storage.
    headroom_bytes: Option<i64>,
}

impl Capacity {
    /// Blocks on the state store.
    pub(crate) fn new(node: &Node, live_bytes: u64) -> Self {
        let has_tiers = node.config.tiered_storage_url.is_some();
        Self {
            size_limit: node.settings().retention_bytes(),
            log_bytes: node.log_bytes().0,
            live_bytes,
            headroom_bytes: (!has_tiers).then(|| node.disk_budget.headroom_bytes()),
        }
    }

    /// Checks that `moved` fits.
    ///
    /// # Errors
    /// Returns a clause about the broker group that names the limit and the remedy.
    pub fn check(&self, moved: MovedSize) -> Result<(), String> {
        let Self { size_limit, log_bytes, live_bytes, headroom_bytes } = *self;
        let consumed_bytes = log_bytes.saturating_sub(live_bytes);
        let room_bytes =
            headroom_bytes.map_or(u64::MAX, |bytes| consumed_bytes.saturating_add_signed(bytes));
        if moved.stored_bytes > room_bytes {
            return Err(format!(
                "its disks have room for {room_bytes} bytes, but {} would arrive; enlarge them, or \
                 see `raftmq cluster disk`",
                moved.stored_bytes
            ));
        }
        let fits_whole =
            (log_bytes + MARGIN_BYTES).saturating_add(moved.stored_bytes) <= size_limit;
        let fits_live = live_bytes.saturating_add(moved.live_bytes) <= live_bytes_max(size_limit);
        if size_limit == 0 || moved.live_bytes == 0 || fits_whole || fits_live {
            return Ok(());
        }
        Err(format!(
            "it has {live_bytes} bytes of unconsumed messages, so {} more would make the retention_size \
             of {size_limit} bytes delete some; let consumers catch up, or raise the limit with \
             `raftmq config set retention_size SIZE`",
            moved.live_bytes
        ))
    }
}

/// The moved bytes that this leader has admitted.
#[derive(Default)]
struct Admitted {
    /// The topic and its size for each started move, by the ID of the move.
    moves: BTreeMap<u64, (String, MovedSize)>,
    /// The last measurement, to which the messages that were appended since are added.
    capacity: Option<(Instant, Capacity)>,
}

impl Admitted {
    /// Fails unless `moved` fits, together with the topics that are still arriving.
    async fn check(&mut self, node: &Node, moved: MovedSize) -> Result<(), RequestError> {
        self.moves.retain(|id, (topic, _)| is_arriving(node, topic, *id));
        let total = self.moves.values().fold(moved, |sum, (_, size)| sum + *size);
        let capacity = match self.capacity.filter(|(at, _)| at.elapsed() < MEASUREMENT_TTL) {
            Some((_, capacity)) => capacity,
            None => {
                let measured = node.spawn_blocking(move |node| measure(node, total)).await;
                let stopping = || RequestError::Unavailable("it is shutting down".to_owned());
                self.capacity.insert((Instant::now(), measured.ok_or_else(stopping)?)).1
            }
        };
        capacity.check(total).map_err(RequestError::Unavailable)
    }
}

/// Measures the live messages only if `moved` might not fit otherwise. Blocks on the state store.
fn measure(node: &Node, moved: MovedSize) -> Capacity {
    let all_live = Capacity::new(node, node.log_bytes().0);
    if all_live.check(moved).is_ok() {
        return all_live;
    }
    let settled = node.measure_storage(None).into_iter().filter(|topic| !topic.is_moving());
    Capacity::new(node, settled.map(|topic| topic.live.log_bytes()).sum())
}

/// Fails unless a batch of `bytes` of retries, dead letters or traces fits.
pub(super) async fn admit_append(node: &Node, bytes: u64) -> Result<(), RequestError> {
    let admitted = node.extension::<tokio::sync::Mutex<Admitted>>();
    let mut admitted = admitted.lock().await;
    admitted.check(node, MovedSize { stored_bytes: bytes, live_bytes: bytes }).await?;
    if let Some((_, capacity)) = &mut admitted.capacity {
        capacity.log_bytes += bytes;
        capacity.live_bytes += bytes;
    }
    Ok(())
}

/// Fails unless a topic fits.
pub(super) async fn admit_move(
    node: &Node,
    step: &wire::ImportTopic,
    size: MovedSize,
) -> Result<(), RequestError> {
    if size.stored_bytes == 0 {
        return Ok(());
    }
    let admitted = node.extension::<tokio::sync::Mutex<Admitted>>();
    let mut admitted = admitted.lock().await;
    admitted.moves.remove(&step.move_id);
    admitted.capacity = None;
    admitted.check(node, size).await?;
    admitted.moves.insert(step.move_id, (step.topic.clone(), size));
    Ok(())
}

fn is_arriving(node: &Node, topic: &str, move_id: u64) -> bool {
    let state = node.state.read();
    state.catalog.running_move(topic).is_some_and(|running| running.id == move_id)
        && state.moves.import(topic).is_none_or(|import| import.phase() < MovePhase::Readable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumed_messages_count_as_free_space() {
        const MIB: u64 = 1 << 20;
        let fits = |size_limit: u64, live: u64, headroom: i64, moved: [u64; 2]| {
            let capacity = Capacity {
                size_limit: size_limit * MIB,
                log_bytes: 100 * MIB,
                live_bytes: live * MIB,
                headroom_bytes: Some(headroom << 20),
            };
            capacity
                .check(MovedSize { stored_bytes: moved[0] * MIB, live_bytes: moved[1] * MIB })
                .is_ok()
        };
        assert!(fits(100, 5, 500, [100, 70]));
        assert!(!fits(100, 6, 500, [100, 70]));
        assert!(fits(201, 100, 500, [100, 100]), "the log stays below its limit");
        assert!(fits(0, 10, 10, [100, 100]));
        assert!(!fits(0, 0, -1, [100, 100]));
        assert!(
            !fits(0, 11, 10, [100, 0]),
            "the disks must hold the consumed messages during the move"
        );
    }
}
