//! One read of a pull.

use std::iter;

use raftmq_filter::Filter;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueOffset, TopicQueue};
use raftmq_proto::names::TOOLS_GROUP;
use raftmq_state::IndexEntry;

use super::{Pull, Pulled};
use crate::admission::memory::ResponsePermit;
use crate::consume::scan::{Examined, Scan, selected_page};
use crate::consume::{QueuedMessage, map_read_error, offsets};
use crate::dispatch::{IndexPage, SCANNED_MAX};
use crate::log::StoredRecord;
use crate::node::Node;
use crate::request::RequestError;
use crate::request::queue::{ResolvedQueue, find_queue};

/// The maximum number of index entries that one read scans, in pages of growing sizes.
const READ_SCANNED_MAX: usize = 4 * SCANNED_MAX;

/// The filters of the group's other members. A read stops before a message that only a running one wants.
#[derive(Clone, Copy, Default)]
pub(super) struct Rivals<'a> {
    pub(super) filters: &'a [Filter],
    /// The number of absent filters at the end of `filters`.
    pub(super) absent_count: usize,
}

/// The messages that a read does not return, although another member wants them.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    /// Whether the read has stopped before the message of a running member.
    pub(super) is_blocked: bool,
    /// The messages that only absent filters match.
    pub(super) abandoned: Vec<(QueueOffset, IndexEntry, StoredRecord)>,
}

impl Pull {
    /// Reads at most `count` matching messages.
    pub(super) async fn read(
        &self,
        node: &Node,
        permit: &ResponsePermit,
        rivals: Rivals<'_>,
        (group_id, found): (GroupId, &ResolvedQueue),
        count: usize,
    ) -> Result<(Pulled, Skipped), RequestError> {
        let ResolvedQueue { topic_id, queue_id, queue } = *found;
        let from = offsets::check_offset(self.offset, queue)?;
        // Tools also read the messages that were redriven to other groups, so that a copy loses none.
        let is_tool = self.group == TOOLS_GROUP;
        let ids = GroupTopic::new(group_id, topic_id);
        let mut scan = Scan::new(node, ids, permit, &self.filter, rivals.filters).collecting(count);
        let mut messages = Vec::new();
        let mut skipped = Skipped::default();
        let mut next_offset = from;
        let mut page_size = count.min(SCANNED_MAX);
        let mut scanned_left = READ_SCANNED_MAX;
        'pages: while next_offset < queue.max && !scan.is_full() && scanned_left > 0 {
            let own = self.filter.clone();
            let others = rivals.filters.to_vec();
            let select = move |entry: &IndexEntry| {
                (is_tool || entry.is_for(group_id))
                    && iter::once(&own)
                        .chain(&others)
                        .any(|filter| filter.may_match(entry.tag_hash))
            };
            let queue_ids = TopicQueue::new(topic_id, queue_id);
            let rest = next_offset..queue.max;
            let IndexPage { offsets, entries } =
                selected_page(node, queue_ids, rest, page_size, &mut scanned_left, select).await;
            page_size = SCANNED_MAX.min(4 * page_size);
            let examined = scan.examine(&entries).await;
            let is_complete = examined.len() == entries.len();
            messages.reserve(examined.len().min(count - messages.len()));
            for ((offset, entry), examined) in entries.iter().zip(examined) {
                next_offset = *offset;
                match examined.map_err(|error| map_read_error(&error, *offset)) {
                    Err(error) if messages.is_empty() => return Err(error),
                    Err(_) => break 'pages,
                    Ok(Examined { filter: Some(0), record: Some(record), .. }) => {
                        messages.push(QueuedMessage::new(node, record, queue_id, *offset, entry));
                    }
                    Ok(Examined { filter: Some(number), record: Some(record), .. }) => {
                        skipped.is_blocked = number + rivals.absent_count <= rivals.filters.len();
                        if skipped.is_blocked {
                            break 'pages;
                        }
                        skipped.abandoned.push((*offset, *entry, record));
                    }
                    Ok(_) => (),
                }
                next_offset += 1;
            }
            if !is_complete || scan.is_full() {
                break;
            }
            next_offset = offsets.end;
        }
        // Retention may have deleted the skipped messages since `found` was read. The consumer must
        // then learn of it, as it would have a moment later.
        if from + (messages.len() as u64) < next_offset {
            offsets::check_offset(
                self.offset,
                find_queue(node, &self.topic, self.queue_id)?.queue,
            )?;
        }
        let pulled = Pulled {
            messages,
            next_offset,
            topic_id,
            min_offset: queue.min,
            max_offset: queue.max,
            progress: None,
            is_moved: false,
            pause: None,
        };
        Ok((pulled, skipped))
    }
}
