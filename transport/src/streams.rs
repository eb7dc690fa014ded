//! The memory that HTTP/2 streams take, apart from the messages that they carry.
//!
//! HTTP/2 limits streams and buffered data only per connection, so a client with many connections
//! could otherwise fill the memory with open streams, or with data that no handler has read yet.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::{HeaderMap, Response};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::body::Body;

use crate::connection_slots::{ConnectionInfo, ConnectionStreams};
use crate::requests::{RequestBudget, RequestPermit};
use crate::response_body::hold_data_until_sent;

/// The memory of a header or a queued chunk, in addition to its content.
const ENTRY_BYTES: usize = 128;
/// The memory of a slot in a connection's table of streams. The table never shrinks.
const SLOT_BYTES: usize = 512;
/// The number of slots that count as part of the fixed cost of a connection.
const FREE_SLOTS: usize = 32;

/// A server's memory budget for open streams, from their headers until their response is sent.
#[derive(Debug)]
pub struct StreamBudget {
    open: Arc<RequestBudget>,
    tables: Arc<RequestBudget>,
}

/// The charge for one stream, which is released on drop.
pub(crate) struct StreamPermit {
    connection: Arc<ConnectionStreams>,
    _permit: RequestPermit,
}

impl StreamBudget {
    /// Creates a budget of `bytes_max` for open streams, and a quarter as much for the tables in
    /// which connections keep them.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let [open, tables] = [bytes_max, bytes_max / 4].map(|max| RequestBudget::new(max, max, 0));
        Arc::new(Self { open, tables })
    }

    /// Charges `bytes` for a request that waits without a stream. Returns `None` if the tenant of the
    /// connection has used up its share.
    pub fn reserve(
        &self,
        connection: Option<&ConnectionInfo>,
        bytes: usize,
    ) -> Option<RequestPermit> {
        let permit = self.open.begin_on(connection);
        permit.add(bytes).then_some(permit)
    }

    /// Charges `bytes` and the size of `headers` for a new stream. Returns `None` if the tenant of
    /// the connection has used up its share.
    pub(crate) fn open(
        &self,
        connection: &ConnectionInfo,
        headers: &HeaderMap,
        bytes: usize,
    ) -> Option<StreamPermit> {
        let streams = connection.streams();
        let open = streams.open.fetch_add(1, Ordering::Relaxed) + 1;
        if open > FREE_SLOTS && streams.slots.fetch_max(open, Ordering::Relaxed) < open {
            let charge_slot = streams.charge_slot.get_or_init(|| {
                let table = self.tables.begin_on(Some(connection));
                Box::new(move || table.add(SLOT_BYTES))
            });
            if !charge_slot() {
                streams.is_over_budget.store(true, Ordering::Relaxed);
            }
        }
        let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        let permit = self.open.begin_on(Some(connection));
        let fits = permit.add(bytes + sizes.sum::<usize>() + headers.len() * ENTRY_BYTES);
        let permit = StreamPermit { connection: streams.clone(), _permit: permit };
        fits.then_some(permit)
    }
}

impl StreamPermit {
    /// Holds the permit until the last byte of `response` has been sent or dropped.
    pub(crate) fn hold_until_sent(self, response: Response<Body>) -> Response<Body> {
        let permit = Arc::new(self);
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                frame.map_data(|data| hold_data_until_sent(data, permit.clone()))
            }))
        })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.connection.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reads `body` in a separate task, and charges the data to the account of `permit` until the
/// returned body yields it. The returned body fails if the budget is exhausted.
///
/// Use it for a body that its handler may leave unread for a while. The connection would otherwise
/// buffer a whole flow control window, which no budget counts.
pub fn read_ahead(mut body: Body, permit: &RequestPermit) -> Body {
    let account = permit.sibling();
    let (sender, receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        loop {
            let frame = tokio::select! {
                frame = body.frame() => frame,
                () = sender.closed() => None,
            };
            let Some(frame) = frame else { return };
            let permit = account.sibling();
            let frame = frame.and_then(|frame| {
                if !permit.add(frame.data_ref().map_or(0, Bytes::len) + ENTRY_BYTES) {
                    return Err(Status::resource_exhausted(
                        "the memory budget for requests is exhausted; retry with backoff",
                    ));
                }
                // A chunk is a slice of the connection's read buffer, and would keep all of it.
                Ok(frame.map_data(|data| Bytes::copy_from_slice(&data)))
            });
            let is_last = frame.is_err();
            if sender.send((frame, permit)).is_err() || is_last {
                return;
            }
        }
    });
    Body::new(StreamBody::new(UnboundedReceiverStream::new(receiver).map(|(frame, _)| frame)))
}
