//! CRC-32C framing for plaintext connections between nodes.
//!
//! TCP does not detect all corruption: its checksum has only 16 bits and does not cover errors in
//! memory or in the network card before it is computed. A client's message that one node forwards
//! to another would be stored with such corruption. The forwarding node therefore starts with
//! [`GREETING`], and both sides then exchange records with this layout:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | length of the payload, 1 to 65,536, little endian |
//! | 4 | CRC-32C of the length field and the payload, little endian |
//! | length | payload |
//!
//! The reader receives a payload only after the whole record has been verified. A corrupt record
//! fails the connection. The framing provides neither encryption nor authentication; use TLS for
//! both.

use std::io;
use std::pin::Pin;
use std::task::Context;
use std::task::Poll;
use std::task::ready;

use bytes::Buf;
use bytes::BufMut;
use bytes::BytesMut;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::AsyncWriteExt;
use tokio::io::ReadBuf;
use tokio::net::TcpStream;

use crate::connect::tcp;

/// The magic prefix that the connecting side sends. Its first byte distinguishes it from HTTP/2 and
/// TLS.
pub(crate) const GREETING: &[u8; 8] = b"RMQ-CRC\n";

const HEADER_BYTES: usize = 8;
const PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// The size of a single read from the inner stream.
const READ_BYTES: usize = 16 << 10;

/// Opens a CRC-protected connection to the [`crate::Listener`] at `host:port`.
///
/// # Errors
/// Returns an error if connecting or sending the magic prefix fails.
pub(crate) async fn connect(address: String) -> io::Result<Checked<TcpStream>> {
    let mut tcp = tcp(address).await?;
    tcp.write_all(GREETING).await?;
    Ok(Checked::new(tcp))
}

/// A stream adapter that frames data as checksummed records.
pub(crate) struct Checked<T> {
    inner: T,
    /// Received bytes that are not verified yet: at most one record plus one read.
    arrived: BytesMut,
    /// The part of a verified payload that the reader has not received yet.
    intact: BytesMut,
    /// Encoded records that have not been sent yet: at most twice the maximum record size.
    leaving: BytesMut,
}

impl<T> Checked<T> {
    pub(crate) fn new(inner: T) -> Self {
        let empty = BytesMut::new;
        Self { inner, arrived: empty(), intact: empty(), leaving: empty() }
    }

    /// Removes the next record from the read buffer and returns its verified payload, or `None` if
    /// the record is incomplete.
    fn take_record(&mut self) -> io::Result<Option<BytesMut>> {
        let Some((mut header, rest)) = self.arrived.split_at_checked(HEADER_BYTES) else {
            return Ok(None);
        };
        let (length, expected) = (header.get_u32_le(), header.get_u32_le());
        let bytes = length as usize;
        if !(1..=PAYLOAD_BYTES_MAX).contains(&bytes) {
            return Err(damaged(format!("invalid record length {length}")));
        }
        let Some(payload) = rest.get(..bytes) else { return Ok(None) };
        let actual = checksum(length, payload);
        if actual != expected {
            return Err(damaged(format!("checksum is {actual:08x}, expected {expected:08x}")));
        }
        self.arrived.advance(HEADER_BYTES);
        Ok(Some(self.arrived.split_to(bytes)))
    }
}

fn checksum(length: u32, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&length.to_le_bytes()), payload)
}

fn damaged(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("data corrupted between nodes: {what}"))
}

impl<T: AsyncRead + Unpin> AsyncRead for Checked<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if !self.intact.is_empty() {
                let count = self.intact.len().min(buffer.remaining());
                buffer.put_slice(&self.intact.split_to(count));
                return Poll::Ready(Ok(()));
            }
            if let Some(payload) = self.take_record()? {
                self.intact = payload;
                continue;
            }
            let mut bytes = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut self.inner).poll_read(context, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(match self.arrived.is_empty() {
                    true => Ok(()),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                });
            }
            self.arrived.extend_from_slice(read.filled());
        }
    }
}

impl<T: AsyncWrite + Unpin> Checked<T> {
    /// Writes all buffered records to the inner stream.
    fn poll_leave(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.leaving.is_empty() {
            let sent = ready!(Pin::new(&mut self.inner).poll_write(context, &self.leaving))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.leaving.advance(sent);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Checked<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Records are buffered until the next flush, or until the buffer is full.
        if self.leaving.len() >= PAYLOAD_BYTES_MAX {
            ready!(self.poll_leave(context))?;
        }
        let payload = &buffer[..buffer.len().min(PAYLOAD_BYTES_MAX)];
        if !payload.is_empty() {
            let length = payload.len() as u32;
            self.leaving.put_u32_le(length);
            self.leaving.put_u32_le(checksum(length, payload));
            self.leaving.extend_from_slice(payload);
        }
        Poll::Ready(Ok(payload.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_leave(context))?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_leave(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::io::duplex;

    use super::*;

    /// Returns the records that result from writing `bytes` in chunks of `each` bytes.
    async fn sent(bytes: &[u8], each: usize) -> Vec<u8> {
        let (near, mut far) = duplex(1 << 20);
        let mut stream = Checked::new(near);
        for part in bytes.chunks(each) {
            stream.write_all(part).await.unwrap();
        }
        stream.shutdown().await.unwrap();
        let mut records = Vec::new();
        far.read_to_end(&mut records).await.unwrap();
        records
    }

    async fn received(records: &[u8]) -> io::Result<Vec<u8>> {
        // The 7-byte pipe splits every record across several reads.
        let (near, far) = duplex(7);
        let records = records.to_vec();
        let sender = tokio::spawn(async move {
            let mut near = near;
            // The write fails if the reader has already rejected a record.
            let _sent = near.write_all(&records).await;
        });
        let mut bytes = Vec::new();
        let read = Checked::new(far).read_to_end(&mut bytes).await;
        sender.await.unwrap();
        read.map(|_| bytes)
    }

    #[tokio::test]
    async fn bytes_arrive_as_they_were_written() {
        let bytes: Vec<u8> = (0..200_000u32).map(|number| number as u8).collect();
        for each in [1_000, 65_536, 200_000] {
            assert_eq!(received(&sent(&bytes, each).await).await.unwrap(), bytes);
        }
    }

    #[tokio::test]
    async fn no_flipped_bit_gets_through() {
        let records = sent(b"thirty-two bytes, in two records", 16).await;
        for bit in 0..records.len() * 8 {
            let mut damaged = records.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(received(&damaged).await.is_err(), "bit {bit}");
        }
    }

    #[tokio::test]
    async fn a_record_that_ends_early_is_an_error() {
        let records = sent(b"whole", 5).await;
        assert!(received(&records[..records.len() - 1]).await.is_err());
        assert_eq!(received(&[]).await.unwrap(), b"");
    }
}
