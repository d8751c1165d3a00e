//! A per-thread pool of large buffers, which the thread's connections share.
//!
//! A connection needs a large buffer only between a read and the execution, or between the execution and the write. The
//! most recently returned buffer is still in the CPU cache, unlike a new buffer or one per connection.

use std::cell::{Cell, RefCell};

/// Requests or replies of this size count as long. They do not wait for other connections, which would evict them from
/// the CPU cache.
pub(crate) const LONG_BYTES: usize = 8 << 10;
/// The maximum number of buffers in a thread's pool, and the maximum size of each.
const COUNT_MAX: usize = 4;
const BYTES_MAX: usize = 64 << 10;
/// A thread also keeps one buffer of up to this size, for replies. Growing a new one would copy them a second time.
const REPLY_BYTES_MAX: usize = 256 << 10;

thread_local! {
    static SPARE: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static SPARE_FOR_REPLIES: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Returns an empty buffer: the most recently returned one, if the pool has any.
pub(crate) fn take() -> Vec<u8> {
    SPARE.with_borrow_mut(Vec::pop).unwrap_or_default()
}

/// Returns a buffer to the pool, or frees it.
pub(crate) fn give_back(mut buffer: Vec<u8>) {
    buffer.clear();
    SPARE.with_borrow_mut(|spare| {
        if spare.len() < COUNT_MAX && (LONG_BYTES..=BYTES_MAX).contains(&buffer.capacity()) {
            spare.push(buffer);
        }
    });
}

/// Like [`take`], for about this many bytes of replies.
pub(crate) fn take_for_replies(bytes: usize) -> Vec<u8> {
    if bytes > BYTES_MAX { SPARE_FOR_REPLIES.take() } else { take() }
}

/// Like [`give_back`], for a buffer that held replies.
pub(crate) fn give_back_replies(mut buffer: Vec<u8>) {
    if !(BYTES_MAX + 1..=REPLY_BYTES_MAX).contains(&buffer.capacity()) {
        return give_back(buffer);
    }
    buffer.clear();
    SPARE_FOR_REPLIES.set(buffer);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_buffer_keeps_its_capacity_and_is_empty() {
        give_back(vec![7; LONG_BYTES]);
        give_back(vec![7; BYTES_MAX]);
        let taken = [(); 3].map(|()| take()).map(|buffer| (buffer.len(), buffer.capacity()));
        assert_eq!(taken, [(0, BYTES_MAX), (0, LONG_BYTES), (0, 0)]);
    }

    #[test]
    fn one_larger_buffer_is_kept_for_replies_alone() {
        [REPLY_BYTES_MAX, REPLY_BYTES_MAX, REPLY_BYTES_MAX + 1]
            .into_iter()
            .for_each(|bytes| give_back_replies(vec![7; bytes]));
        assert_eq!([take(), take_for_replies(BYTES_MAX)].map(|buffer| buffer.capacity()), [0, 0]);
        let taken = [(); 2].map(|()| take_for_replies(100_000)).map(|buffer| (buffer.len(), buffer.capacity()));
        assert_eq!(taken, [(0, REPLY_BYTES_MAX), (0, 0)]);
    }

    #[test]
    fn the_pool_of_a_thread_is_bounded() {
        give_back(vec![7; BYTES_MAX + 1]);
        (0..100).for_each(|_| give_back(vec![7; BYTES_MAX]));
        assert_eq!((0..100).map(|_| take().capacity()).sum::<usize>(), COUNT_MAX * BYTES_MAX);
    }
}
