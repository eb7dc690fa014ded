//! Streams the files of a snapshot to a peer or a backup.

use crate::node::Member;
use crate::segments::CHUNK_BYTES;
use crate::snapshot::SnapshotFiles;
use raftmq_env::fs::{File, FileExt};
use raftmq_env::task;
use raftmq_proto::raftmq as wire;
use std::io;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The number of messages that a stream buffers. With the chunk size, it bounds the memory of a
/// transfer.
const BUFFERED_CHUNKS_MAX: usize = 4;

/// The messages of a streaming response.
pub(crate) type ChunkStream<T> = ReceiverStream<Result<T, Status>>;

/// The sending end of a [`ChunkStream`].
pub(crate) struct ChunkSender<T>(mpsc::Sender<Result<T, Status>>);

impl<T> ChunkSender<T> {
    pub(crate) async fn send(&self, chunk: T) -> io::Result<()> {
        self.0.send(Ok(chunk)).await.map_err(|_| io::Error::other("the reader disconnected"))
    }
}

/// Returns the stream that `producer` fills in a task. The task ends when the stream is dropped.
pub(crate) fn spawn_stream<T: Send + 'static, F>(
    producer: impl FnOnce(ChunkSender<T>) -> F,
) -> ChunkStream<T>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let producing = producer(ChunkSender(sender.clone()));
    task::spawn(async move {
        tokio::select! {
            biased;
            () = sender.closed() => (),
            produced = producing => if let Err(error) = produced {
                // The reader may have disconnected.
                let _ = sender.send(Err(Status::unavailable(error.to_string()))).await;
            },
        }
    });
    ReceiverStream::new(receiver)
}

/// Returns a stream that yields `message`, and pins `snapshot` on disk until the stream is dropped.
pub(crate) fn guarded_stream<T: Send + 'static>(
    snapshot: SnapshotFiles,
    message: T,
) -> ChunkStream<T> {
    spawn_stream(move |chunks| async move {
        let _guard = snapshot;
        chunks.send(message).await?;
        std::future::pending().await
    })
}

impl Member {
    /// Streams a file of a snapshot that is pinned on disk, as `guarded_stream` does. Returns
    /// `NotFound` if the snapshot is no longer pinned or has no such file.
    pub fn read_snapshot_file(
        &self,
        request: &wire::ReadSnapshotFileRequest,
    ) -> Result<ChunkStream<wire::SnapshotFileChunk>, Status> {
        let wire::ReadSnapshotFileRequest { snapshot_id, name } = request;
        let snapshot =
            self.snapshots.find_pinned(snapshot_id).filter(|snapshot| snapshot.has_file(name));
        let absent = || Status::not_found(format!("no file {name} in snapshot {snapshot_id}"));
        let snapshot = snapshot.ok_or_else(absent)?;
        let path = snapshot.path_of(name);
        let throttle = self.segments.throttle.clone();
        Ok(spawn_stream(move |chunks| async move {
            let open = move || File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
            let (length, mut file) = task::spawn_blocking(open).await??;
            for offset in (0..length).step_by(CHUNK_BYTES) {
                let mut data = vec![0; CHUNK_BYTES.min((length - offset) as usize)];
                let read = move || file.read_exact_at(&mut data, offset).map(|()| (file, data));
                (file, data) = task::spawn_blocking(read).await??;
                throttle.acquire(data.len() as u64).await;
                snapshot.record_read();
                let crc32c = crc32c::crc32c(&data);
                chunks.send(wire::SnapshotFileChunk { data: data.into(), crc32c }).await?;
            }
            Ok(())
        }))
    }
}
