//! CRC-32C framing for plaintext connections between nodes.
//!
//! TCP does not detect all corruption: its checksum has only 16 bits and does not cover errors in
//! memory or in the network card before it is computed. An admin request that one node forwards
//! to another would be stored with such corruption. The forwarding node therefore starts with
//! [`CRC_MAGIC`], and both sides then exchange records with this layout:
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
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The magic prefix that the connecting side sends. Its first byte distinguishes it from HTTP/2 and
/// TLS.
pub(crate) const CRC_MAGIC: &[u8; 8] = b"RMQ-CRC\n";

const HEADER_BYTES: usize = 8;
const PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// The size of a single read from the inner stream.
const READ_BYTES: usize = 16 << 10;

/// A stream adapter that frames data as checksummed records.
pub(crate) struct CrcStream<T> {
    inner: T,
    /// Received bytes that are not verified yet: at most one record plus one read.
    read_buffer: BytesMut,
    /// The part of a verified payload that the reader has not received yet.
    verified: BytesMut,
    /// Encoded records that have not been sent yet: at most twice the maximum record size.
    write_buffer: BytesMut,
}

impl<T> CrcStream<T> {
    pub(crate) fn new(inner: T) -> Self {
        let empty = BytesMut::new;
        Self { inner, read_buffer: empty(), verified: empty(), write_buffer: empty() }
    }

    /// Removes the next record from the read buffer and returns its verified payload, or `None` if
    /// the record is incomplete.
    fn take_record(&mut self) -> io::Result<Option<BytesMut>> {
        let Some((mut header, rest)) = self.read_buffer.split_at_checked(HEADER_BYTES) else {
            return Ok(None);
        };
        let length = header.get_u32_le();
        let expected = header.get_u32_le();
        let bytes = length as usize;
        if !(1..=PAYLOAD_BYTES_MAX).contains(&bytes) {
            return Err(corruption_error(format!("invalid record length {length}")));
        }
        let Some(payload) = rest.get(..bytes) else { return Ok(None) };
        let actual = checksum(length, payload);
        if actual != expected {
            return Err(corruption_error(format!(
                "checksum is {actual:08x}, expected {expected:08x}"
            )));
        }
        self.read_buffer.advance(HEADER_BYTES);
        Ok(Some(self.read_buffer.split_to(bytes)))
    }
}

fn checksum(length: u32, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&length.to_le_bytes()), payload)
}

fn corruption_error(detail: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("data corrupted between nodes: {detail}"))
}

impl<T: AsyncRead + Unpin> AsyncRead for CrcStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if !self.verified.is_empty() {
                let count = self.verified.len().min(buffer.remaining());
                buffer.put_slice(&self.verified.split_to(count));
                return Poll::Ready(Ok(()));
            }
            if let Some(payload) = self.take_record()? {
                self.verified = payload;
                continue;
            }
            let mut bytes = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut self.inner).poll_read(context, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(if self.read_buffer.is_empty() {
                    Ok(())
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                });
            }
            self.read_buffer.extend_from_slice(read.filled());
        }
    }
}

impl<T: AsyncWrite + Unpin> CrcStream<T> {
    /// Writes all buffered records to the inner stream.
    fn poll_write_buffered(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.write_buffer.is_empty() {
            let sent = ready!(Pin::new(&mut self.inner).poll_write(context, &self.write_buffer))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.write_buffer.advance(sent);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CrcStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Records are buffered until the next flush, or until the buffer is full.
        if self.write_buffer.len() >= PAYLOAD_BYTES_MAX {
            ready!(self.poll_write_buffered(context))?;
        }
        let payload = &buffer[..buffer.len().min(PAYLOAD_BYTES_MAX)];
        if !payload.is_empty() {
            let length = payload.len() as u32;
            self.write_buffer.put_u32_le(length);
            self.write_buffer.put_u32_le(checksum(length, payload));
            self.write_buffer.extend_from_slice(payload);
        }
        Poll::Ready(Ok(payload.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(context))?;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Returns the records that result from writing `bytes` in chunks of `chunk_size` bytes.
    async fn encode(bytes: &[u8], chunk_size: usize) -> Vec<u8> {
        let (near, mut far) = duplex(1 << 20);
        let mut stream = CrcStream::new(near);
        for part in bytes.chunks(chunk_size) {
            stream.write_all(part).await.unwrap();
        }
        stream.shutdown().await.unwrap();
        let mut records = Vec::new();
        far.read_to_end(&mut records).await.unwrap();
        records
    }

    async fn decode(records: &[u8]) -> io::Result<Vec<u8>> {
        // The 7-byte pipe splits every record across several reads.
        let (near, far) = duplex(7);
        let records = records.to_vec();
        let sender = tokio::spawn(async move {
            let mut near = near;
            // The write fails if the reader has already rejected a record.
            let _sent = near.write_all(&records).await;
        });
        let mut bytes = Vec::new();
        let read = CrcStream::new(far).read_to_end(&mut bytes).await;
        sender.await.unwrap();
        read.map(|_| bytes)
    }

    #[tokio::test]
    async fn bytes_round_trip() {
        let bytes: Vec<u8> = (0..200_000u32).map(|number| number as u8).collect();
        for chunk_size in [1_000, 65_536, 200_000] {
            assert_eq!(decode(&encode(&bytes, chunk_size).await).await.unwrap(), bytes);
        }
    }

    #[tokio::test]
    async fn every_bit_flip_is_detected() {
        let records = encode(b"thirty-two bytes, in two records", 16).await;
        for bit in 0..records.len() * 8 {
            let mut corrupted = records.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupted).await.is_err(), "bit {bit}");
        }
    }

    #[tokio::test]
    async fn truncated_record_is_an_error() {
        let records = encode(b"whole", 5).await;
        assert!(decode(&records[..records.len() - 1]).await.is_err());
        assert_eq!(decode(&[]).await.unwrap(), b"");
    }
}
