//! Computes the directed links to cut for common kinds of network partition.
//!
//! Each function returns only links between the hosts that it is given. To partition the clients
//! too, include their host.

use super::link::Link;
pub use super::link::one_way;

/// Returns the links that isolate `host` from `others` in both directions.
pub fn isolate(host: &str, others: &[&str]) -> Vec<Link> {
    let others: Vec<&str> = others.iter().copied().filter(|other| *other != host).collect();
    partition(&[&[host], &others])
}

/// Returns the links between different groups. Links within a group are not included.
pub fn partition(groups: &[&[&str]]) -> Vec<Link> {
    let mut cut = Vec::new();
    for (number, group) in groups.iter().enumerate() {
        for (other_number, other) in groups.iter().enumerate() {
            if number != other_number {
                cut.extend(one_way(group, other));
            }
        }
    }
    cut
}

/// Returns the links to cut so that each host reaches only its two neighbours in a ring. With five
/// hosts, each sees a different majority. With fewer than four, the result is empty.
pub fn ring(hosts: &[&str]) -> Vec<Link> {
    let size = hosts.len();
    let mut cut = Vec::new();
    for (index, from) in hosts.iter().enumerate() {
        for (other_index, to) in hosts.iter().enumerate() {
            let distance = index.abs_diff(other_index);
            if distance.min(size - distance) > 1 {
                cut.push(Link::new(from, to));
            }
        }
    }
    cut
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

    /// Returns, for each host in `HOSTS`, the hosts that can still reach it.
    fn reachable_from(cut: &[Link]) -> Vec<String> {
        let cut: BTreeSet<&Link> = cut.iter().collect();
        let senders_to = |to: &str| -> String {
            let senders = HOSTS.iter().filter(|from| **from != to);
            senders.filter(|from| !cut.contains(&Link::new(from, to))).copied().collect()
        };
        HOSTS.iter().map(|to| senders_to(to)).collect()
    }

    #[test]
    fn presets_cut_exactly_the_expected_links() {
        assert_eq!(reachable_from(&isolate("b", &HOSTS)), ["cde", "", "ade", "ace", "acd"]);
        let halves = partition(&[&["a", "b"], &["c", "d", "e"]]);
        assert_eq!(reachable_from(&halves), ["b", "a", "de", "ce", "cd"]);
        assert_eq!(
            reachable_from(&one_way(&["a"], &["b", "c"])),
            ["bcde", "cde", "bde", "abce", "abcd"]
        );
        assert_eq!(reachable_from(&ring(&HOSTS)), ["be", "ac", "bd", "ce", "ad"]);
        assert!(ring(&HOSTS[..3]).is_empty());
    }
}
