//! Collects the frames of a stream, and writes them with one system call. Long payloads are not copied.

use std::io::{self, IoSlice};

use bytes::Bytes;
use serde::Serialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::frame::encode_head;
use crate::peer::FrameError;

/// A shorter payload is copied.
const SHARED_BYTES_MIN: usize = 4 << 10;
/// Frames are written without a flush once there are this many bytes.
const QUEUED_BYTES_MAX: usize = 128 << 10;

pub(super) struct FrameQueue<W> {
    to: W,
    copied: Vec<u8>,
    /// The long payloads, each with the offset in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl<W: AsyncWrite + Unpin> FrameQueue<W> {
    pub(super) fn new(to: W) -> Self {
        Self { to, copied: Vec::new(), shared: Vec::new(), shared_bytes: 0 }
    }

    pub(super) async fn send(&mut self, frame: &impl Serialize, payload: Bytes) -> Result<(), FrameError> {
        self.copied.extend_from_slice(&encode_head(frame, &payload)?);
        if payload.len() < SHARED_BYTES_MIN {
            self.copied.extend_from_slice(&payload);
        } else {
            self.shared_bytes += payload.len();
            self.shared.push((self.copied.len(), payload));
        }
        if self.copied.len() + self.shared_bytes >= QUEUED_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    pub(super) async fn flush(&mut self) -> Result<(), FrameError> {
        let mut rest = self.copied.as_slice();
        let mut slices = Vec::new();
        for (offset, payload) in &self.shared {
            let before = offset - (self.copied.len() - rest.len());
            slices.extend([rest.split_off(..before).unwrap_or_default(), payload].map(IoSlice::new));
        }
        if slices.is_empty() {
            self.to.write_all(rest).await?;
        } else {
            slices.push(IoSlice::new(rest));
            write_all_vectored(&mut self.to, &mut slices).await?;
        }
        self.copied.clear();
        self.shared.clear();
        self.shared_bytes = 0;
        Ok(self.to.flush().await?)
    }
}

async fn write_all_vectored(to: &mut (impl AsyncWrite + Unpin), mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        match to.write_vectored(slices).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => IoSlice::advance_slices(&mut slices, count),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::replication::frame::write_with_payload;

    #[tokio::test]
    async fn queued_frames_arrive_as_if_each_were_written_alone() {
        let (to, mut from) = tokio::io::duplex(1_000);
        let mut expected = Vec::new();
        let mut received = Vec::new();
        let send = async {
            let mut queue = FrameQueue::new(to);
            for (number, len) in (0_u8..).zip([0, 5_000, 4_096, 7, 4_095, 200_000, 1, 0, 70_000]) {
                write_with_payload(&mut expected, &number, &vec![number; len]).await.unwrap();
                queue.send(&number, vec![number; len].into()).await.unwrap();
            }
            queue.flush().await.unwrap();
        };
        tokio::join!(send, from.read_to_end(&mut received)).1.unwrap();
        assert!(received == expected);
    }
}
