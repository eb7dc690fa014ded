//! The acknowledged requests, from which the expected state of the cluster follows.
//!
//! A failed deletion may still take effect at any time, so the model forgets its name.

use std::collections::{BTreeMap, BTreeSet};

/// A topic whose creation was acknowledged, and that no operator has tried to delete since.
#[derive(Clone, Default)]
pub struct Topic {
    /// Distinguishes the topic from earlier ones of the same name.
    pub number: u64,
    /// The only broker group of a FIFO topic.
    pub fifo_in: Option<usize>,
    /// The broker group that has acknowledged each message, by message ID.
    pub messages: BTreeMap<String, usize>,
}

#[derive(Default)]
pub struct Model {
    pub topics: BTreeMap<String, Topic>,
    /// The consumer groups that were created as FIFO groups, oldest first.
    pub fifo_groups: Vec<String>,
    pub users: BTreeSet<String>,
    /// The users that were deleted, or that were created outside the cluster.
    pub revoked_users: BTreeSet<String>,
    last_number: u64,
}

impl Model {
    /// Returns a name that has not been used.
    pub fn new_name(&mut self, prefix: &str) -> String {
        self.last_number += 1;
        format!("{prefix}-{}", self.last_number)
    }

    pub fn add_topic(&mut self, name: &str, fifo_in: Option<usize>) {
        self.last_number += 1;
        let topic = Topic { number: self.last_number, fifo_in, messages: BTreeMap::new() };
        self.topics.insert(name.to_owned(), topic);
    }
}
