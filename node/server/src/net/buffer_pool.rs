//! Long buffers that the connections of a thread pass on to each other.
//!
//! A connection needs a long buffer only from a read to the execution, or from there to the write. The one that was given back last is still in the
//! processor's cache, which neither a new one is nor one that each connection keeps.

use std::cell::RefCell;

/// Requests or replies of so many bytes are long. Waiting for other connections would cost them their place in the cache.
pub(crate) const LONG_BYTES: usize = 8 << 10;
/// A thread keeps so many buffers, of at most this size each.
const COUNT_MAX: usize = 4;
const BYTES_MAX: usize = 64 << 10;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// An empty buffer: the one that was given back last, if there is any.
pub(crate) fn take() -> Vec<u8> {
    SPARE.with_borrow_mut(Vec::pop).unwrap_or_default()
}

/// Keeps a buffer for the next connection, or frees it.
pub(crate) fn give_back(mut buffer: Vec<u8>) {
    buffer.clear();
    SPARE.with_borrow_mut(|spare| {
        if spare.len() < COUNT_MAX && (LONG_BYTES..=BYTES_MAX).contains(&buffer.capacity()) {
            spare.push(buffer);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_connection_gets_the_room_and_none_of_the_bytes() {
        give_back(vec![7; LONG_BYTES]);
        give_back(vec![7; BYTES_MAX]);
        let taken = [(); 3].map(|()| take()).map(|buffer| (buffer.len(), buffer.capacity()));
        assert_eq!(taken, [(0, BYTES_MAX), (0, LONG_BYTES), (0, 0)]);
    }

    #[test]
    fn a_thread_keeps_little() {
        give_back(vec![7; BYTES_MAX + 1]);
        (0..100).for_each(|_| give_back(vec![7; BYTES_MAX]));
        assert_eq!((0..100).map(|_| take().capacity()).sum::<usize>(), COUNT_MAX * BYTES_MAX);
    }
}
