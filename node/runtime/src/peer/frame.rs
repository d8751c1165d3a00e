//! Frames: a length (u32, little endian), then that many bytes of postcard.

use std::convert::Infallible;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The maximum frame length. The longest frames are parts of a shard's replication stream.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Up to this much of a body is copied after its header, so that a short frame takes one write.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// The frames of a write and of its acknowledgement fit into this.
const SHORT_FRAME_BYTES: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the connection broke")]
    Io(#[from] io::Error),
    #[error("a frame of {bytes} bytes is too long")]
    TooLong { bytes: usize },
    #[error("a frame does not decode")]
    Malformed(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
    #[error("a message does not encode")]
    Unencodable(#[from] postcard::SerializerError<Infallible, Infallible>),
}

/// Writes one frame. The caller flushes.
///
/// # Errors
/// The connection broke, or the message is too long and none of it was sent.
pub async fn write_frame(to: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<(), FrameError> {
    to.write_all(&encode_frame(message)?).await?;
    Ok(())
}

/// Writes the frame of `(id, body)`, without copying a long body.
///
/// # Errors
/// As [`write_frame`].
pub async fn write_numbered(to: &mut (impl AsyncWrite + Unpin), id: u64, body: &[u8]) -> Result<(), FrameError> {
    let mut head = encode_head(&(id, body.len()), body.len())?;
    let (copied, rest) = body.split_at(body.len().min(COPIED_BYTES_MAX));
    head.extend_from_slice(copied);
    to.write_all(&head).await?;
    to.write_all(rest).await?;
    Ok(())
}

/// The bytes that [`write_frame`] writes.
pub fn encode_frame(message: &impl Serialize) -> Result<Vec<u8>, FrameError> {
    encode_head(message, 0)
}

/// Encodes the start of a frame in which `following_bytes` more bytes come after `message`.
fn encode_head(message: &impl Serialize, following_bytes: usize) -> Result<Vec<u8>, FrameError> {
    let mut bytes = Vec::with_capacity(SHORT_FRAME_BYTES);
    bytes.extend_from_slice(&[0; 4]);
    postcard::to_extend(message, &mut bytes)?;
    let length = bytes.len() - 4 + following_bytes;
    let prefix = u32::try_from(length).ok().filter(|_| length <= FRAME_BYTES_MAX);
    let prefix = prefix.ok_or(FrameError::TooLong { bytes: length })?;
    if let Some(head) = bytes.first_chunk_mut::<4>() {
        *head = prefix.to_le_bytes();
    }
    Ok(bytes)
}

/// Reads one frame.
///
/// # Errors
/// The connection broke or was closed, or the bytes are not a frame of this type. The connection is then unusable.
pub async fn read_frame<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> Result<T, FrameError> {
    read_short_frame(from, FRAME_BYTES_MAX).await
}

/// Like [`read_frame`], but rejects a frame longer than `bytes_max`.
///
/// # Errors
/// As [`read_frame`].
pub async fn read_short_frame<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> Result<T, FrameError> {
    let mut prefix = [0; 4];
    from.read_exact(&mut prefix).await?;
    let length = u32::from_le_bytes(prefix) as usize;
    if length > bytes_max {
        return Err(FrameError::TooLong { bytes: length });
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes).await?;
    Ok(postcard::from_bytes(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_numbered_frame_is_encoded_like_a_pair() {
        for length in [0, 127, 128, COPIED_BYTES_MAX + 1] {
            let mut written = Vec::new();
            let body = vec![200; length];
            write_numbered(&mut written, 300, &body).await.unwrap();
            assert_eq!(written, encode_frame(&(300_u64, body)).unwrap());
        }
    }
}
