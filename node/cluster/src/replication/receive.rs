//! Helpers for the receiving side of any stream: connecting to the sender, and reading frames with their payloads.

use std::future::Future;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use ringmaster_ring::Holder;
use ringmaster_runtime::env::{Env, within};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, ReadHalf, WriteHalf, split};

use super::frame::{read_head, read_piece};
use crate::control::Driver;
use crate::peer::{FrameError, HandshakeError, Identity, Purpose, connect};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the sender may be silent before the connection counts as broken.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the connection to a sender failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("no connection: {0}")]
    Connect(std::io::Error),
    #[error("it was silent for too long")]
    Silent,
    #[error("the process there is another one")]
    WrongPeer,
    #[error("its address is not known")]
    NoAddress,
}

/// Connects to a process at its address in the ring.
pub(super) async fn connect_to<E: Env>(
    driver: &Driver<E>,
    identity: &Identity,
    sender: Holder,
    purpose: Purpose,
) -> Result<(ReadHalf<E::Stream>, WriteHalf<E::Stream>), ReceiveError> {
    let env = driver.env();
    let address = driver.address_of(sender).ok_or(ReceiveError::NoAddress)?;
    let connecting = env.connect(&address.host, address.peer_port);
    let mut stream =
        within(env, CONNECT_TIMEOUT, connecting).await.ok_or(ReceiveError::Silent)?.map_err(ReceiveError::Connect)?;
    let peer = connect(env, &mut stream, identity, purpose).await?;
    if (peer.member, peer.boot) != (sender.member, sender.boot) {
        return Err(ReceiveError::WrongPeer);
    }
    tracing::debug!(sender = %peer.member, version = peer.version, "the sender was reached");
    Ok(split(stream))
}

/// Reads a frame and its payload. Calls `on_progress` with the frame after each part of a long payload, except the
/// last.
pub(super) async fn read_with_payload<E: Env, F: DeserializeOwned>(
    env: &E,
    reading: &mut (impl AsyncRead + Unpin),
    on_progress: impl Fn(&F),
) -> Result<(F, Bytes), ReceiveError> {
    let (frame, length) = with_timeout(env, read_head(reading)).await?;
    // Unwritten capacity costs no memory. A buffer that grows with a long payload would take twice as much.
    let mut payload = BytesMut::with_capacity(length);
    while payload.len() < length {
        // The timeout applies to each part, because a long payload can take longer as a whole.
        with_timeout(env, read_piece(reading, &mut payload, length)).await?;
        if payload.len() < length {
            on_progress(&frame);
        }
    }
    Ok((frame, payload.freeze()))
}

async fn with_timeout<E: Env, T>(
    env: &E,
    reading: impl Future<Output = Result<T, FrameError>>,
) -> Result<T, ReceiveError> {
    Ok(within(env, SILENCE_TIMEOUT, reading).await.ok_or(ReceiveError::Silent)??)
}
