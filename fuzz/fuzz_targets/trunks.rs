//! The frames of a trunk, as a member gets them: any bytes give the same tunnels, whole or in pieces, and no tunnel holds
//! more than its credit.

#![no_main]

use std::io;
use std::slice::Chunks;
use std::task::{Context, Poll, Waker};

use libfuzzer_sys::fuzz_target;
use ringmaster_sidecar::trunk::{FIRST_CREDIT_BYTES, Socket, Trunk};

struct Pieces<'a>(Chunks<'a, u8>);

impl Socket for Pieces<'_> {
    fn poll_read(&mut self, _: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        let piece = self.0.next().unwrap_or_default();
        into.extend_from_slice(piece);
        Poll::Ready(Ok(piece.len()))
    }

    fn poll_write_all(&mut self, _: &mut Context<'_>, output: &mut Vec<u8>) -> Poll<io::Result<()>> {
        output.clear();
        Poll::Ready(Ok(()))
    }
}

/// What each tunnel has received when the trunk ends.
fn receive(bytes: &[u8], step: usize) -> Vec<Vec<u8>> {
    let trunk = Trunk::default();
    let mut socket = Pieces(bytes.chunks(step));
    let mut tunnels = Vec::new();
    while trunk.poll(&mut Context::from_waker(Waker::noop()), &mut socket, |tunnel| tunnels.push(tunnel)).is_pending() {}
    let inputs = tunnels.iter().map(|tunnel| {
        let mut input = Vec::new();
        while tunnel.read(None, usize::MAX, |bytes| io::Write::write(&mut input, bytes).unwrap()) != Poll::Ready(0) {}
        assert!(input.len() <= FIRST_CREDIT_BYTES);
        input
    });
    inputs.collect()
}

fuzz_target!(|data: &[u8]| {
    let Some((step, bytes)) = data.split_first() else { return };
    let whole = receive(bytes, usize::MAX);
    let in_pieces = receive(bytes, usize::from(*step) + 1);
    // The first pieces of a frame that exceeds the credit may have been taken.
    assert!(whole.len() == in_pieces.len() && whole.iter().zip(&in_pieces).all(|(whole, it)| it.starts_with(whole)));
    assert!(whole == in_pieces || bytes.len() > FIRST_CREDIT_BYTES);
});
