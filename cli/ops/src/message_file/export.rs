//! Reads a topic page by page, and formats its messages as lines.

use prost::Message as _;
use raftmq_client::Admin;
use raftmq_proto::raftmq::{ExportMessagesRequest, ExportedMessage, Message};
use raftmq_proto::rpc;

use super::SavedMessage;
use crate::Failure;

/// A running export.
pub struct Export {
    admin: Admin,
    /// The request for the next page, or `None` after the last one.
    request: Option<ExportMessagesRequest>,
    /// The number of messages in the pages so far.
    pub count: u64,
    /// The number of messages that were examined, including those that did not match.
    pub scanned_count: u64,
    /// The number of messages that remain to be examined.
    pub remaining_count: u64,
    /// The number of messages that were deleted before the export reached them.
    pub deleted_count: u64,
}

impl Export {
    /// Prepares an export. Without an end time, it ends with the messages that exist at its first page.
    pub fn new(admin: Admin, request: ExportMessagesRequest) -> Self {
        let request = Some(request);
        Self { admin, request, count: 0, scanned_count: 0, remaining_count: 0, deleted_count: 0 }
    }

    /// Returns the lines of the next page, which may be none, or `None` after the last page.
    ///
    /// # Errors
    /// Fails if a broker group does not respond, so that no message is silently left out.
    pub async fn next_page(&mut self) -> Result<Option<String>, Failure> {
        let Some(mut request) = self.request.take() else { return Ok(None) };
        let page =
            super::persist(|| self.admin.call(request.clone(), rpc::EXPORT_MESSAGES)).await?;
        Failure::check_complete(&page.missing_broker_groups)?;
        let progress = page.scan.unwrap_or_default();
        let scan = request.scan.get_or_insert_default();
        // The gaps that redriven dead letters have left were never part of the export.
        if raftmq_proto::names::group_of_topic(&request.topic).is_none() && !scan.cursor.is_empty()
        {
            self.deleted_count += progress.deleted_count;
        }
        scan.cursor = progress.cursor;
        if scan.to_ms == 0 {
            scan.to_ms = page.end_ms;
        }
        self.request = (progress.remaining_count > 0).then_some(request);
        self.scanned_count += progress.scanned_count;
        self.remaining_count = progress.remaining_count;
        self.count += page.messages.len() as u64;
        let mut lines = Vec::new();
        for ExportedMessage { record, stored_ms, queue_id, offset, broker_group } in page.messages {
            let unreadable = |error: std::io::Error| {
                Failure::failed(format!(
                    "failed to decode offset {offset} of queue {queue_id}: {error}"
                ))
            };
            let message = Message::decode(record).map_err(|error| unreadable(error.into()))?;
            let saved = SavedMessage::new(message, stored_ms).map_err(unreadable)?;
            let saved = SavedMessage {
                broker_group,
                queue_id: Some(queue_id),
                offset: Some(offset),
                ..saved
            };
            serde_json::to_writer(&mut lines, &saved).map_err(Failure::failed)?;
            lines.push(b'\n');
        }
        String::from_utf8(lines).map(Some).map_err(Failure::failed)
    }
}
