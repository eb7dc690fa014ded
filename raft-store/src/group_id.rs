//! The identifiers of a broker group (one Raft group): its unique id, and the hash of its name.

use std::time::{Duration, UNIX_EPOCH};

/// The random low bits of a broker group id. The high bits are Unix time: 32 bits of seconds and 10
/// bits of fraction.
const RANDOM_BITS: u32 = 22;

/// The bit that is set in the id of a group that offline recovery created from earlier data.
const RECOVERED_BIT: u64 = 1;

/// Returns whether the broker group `group_id` was created from a backup or from surviving nodes,
/// rather than from empty data directories.
pub(crate) fn is_recovered_group(group_id: u64) -> bool {
    group_id & RECOVERED_BIT != 0
}

/// Generates the id of a group that offline recovery creates.
pub(crate) fn recovered_group_id() -> u64 {
    new_group_id() | RECOVERED_BIT
}

/// Generates a group id. Older groups have smaller ids, so when two groups register the same name,
/// a name server can determine which of them is older.
pub(crate) fn new_group_id() -> u64 {
    let unix_time = raftmq_env::time::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    group_id(unix_time, rand::random())
}

fn group_id(unix_time: Duration, random: u32) -> u64 {
    let fraction = (u64::from(unix_time.subsec_nanos()) << 32) / 1_000_000_000;
    let time = unix_time.as_secs() << 32 | fraction;
    // The id 0 is reserved for "no group".
    let random = u64::from(random >> (32 - RANDOM_BITS)).max(2);
    (time >> RANDOM_BITS << RANDOM_BITS | random) & !RECOVERED_BIT
}

/// Returns the hash that distinguishes the files of differently named groups.
pub(crate) fn group_hash(cluster: &str, group: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(format!("{cluster}/{group}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ids_are_ordered_within_one_second() {
        let id = |ms, random| group_id(Duration::from_millis(ms), random);
        assert!(id(5_000, u32::MAX) < id(5_002, 0) && id(5_998, u32::MAX) < id(6_000, 0));
        assert_ne!(id(5_000, 1 << 31), id(5_000, 0));
        assert!(!is_recovered_group(id(5_000, u32::MAX)) && id(0, 0) != 0);
    }
}
