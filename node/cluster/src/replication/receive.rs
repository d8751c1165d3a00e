//! What receiving a stream takes, whatever it carries: the connection to the process that sends it, and its frames with their payloads.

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

/// How long making a connection may take.
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// How long the sender may be silent before the connection counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Why nothing more comes of a sender.
#[derive(Debug, thiserror::Error)]
pub(super) enum Lost {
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

/// Connects to a process whose address the ring knows.
pub(super) async fn reach<E: Env>(
    driver: &Driver<E>,
    identity: &Identity,
    sender: Holder,
    purpose: Purpose,
) -> Result<(ReadHalf<E::Stream>, WriteHalf<E::Stream>), Lost> {
    let env = driver.env();
    let address = driver.address_of(sender).ok_or(Lost::NoAddress)?;
    let connecting = env.connect(&address.host, address.peer_port);
    let mut stream = within(env, CONNECT_LIMIT, connecting).await.ok_or(Lost::Silent)?.map_err(Lost::Connect)?;
    let peer = connect(env, &mut stream, identity, purpose).await?;
    if (peer.member, peer.boot) != (sender.member, sender.boot) {
        return Err(Lost::WrongPeer);
    }
    tracing::debug!(sender = %peer.member, version = peer.version, "the sender was reached");
    Ok(split(stream))
}

/// Reads a frame and its payload. `goes_on` is told of the frame whenever a piece of a long payload has come and more is to follow.
pub(super) async fn read_whole<E: Env, F: DeserializeOwned>(
    env: &E,
    reading: &mut (impl AsyncRead + Unpin),
    goes_on: impl Fn(&F),
) -> Result<(F, Bytes), Lost> {
    let (frame, length) = unless_silent(env, read_head(reading)).await?;
    // Unwritten capacity costs no memory. A buffer that grows with a long payload would take twice as much.
    let mut payload = BytesMut::with_capacity(length);
    while payload.len() < length {
        // A long payload takes its time. The sender is silent only when not even a piece of it comes.
        unless_silent(env, read_piece(reading, &mut payload, length)).await?;
        if payload.len() < length {
            goes_on(&frame);
        }
    }
    Ok((frame, payload.freeze()))
}

async fn unless_silent<E: Env, T>(env: &E, reading: impl Future<Output = Result<T, FrameError>>) -> Result<T, Lost> {
    Ok(within(env, SILENCE_MAX, reading).await.ok_or(Lost::Silent)??)
}
