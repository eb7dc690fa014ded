//! Sums up the pages of a redrive or a purge of dead letters.

use crate::raftmq::DeadLettersResponse;

impl DeadLettersResponse {
    /// Adds the counts of the dead letters that `page` has examined.
    pub fn add_counts(&mut self, page: &Self) {
        self.done_count += page.done_count;
        self.skipped_count += page.skipped_count;
        self.undeliverable_count += page.undeliverable_count;
    }
}
