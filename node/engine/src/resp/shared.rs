//! The stored strings that a reply buffer refers to, so that they reach the socket without being copied.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::invariant::OrBug;

/// Each string belongs at an offset of the buffer, which lies strictly inside one reply: after a bulk string's header,
/// and before its line end. Only a string whose header was sent and dropped may be at offset 0.
#[derive(Debug, Default)]
pub(super) struct SharedStrings {
    /// Sorted by offset.
    strings: VecDeque<SharedString>,
    unsent_bytes: usize,
}

#[derive(Debug)]
struct SharedString {
    at: usize,
    bytes: Arc<Vec<u8>>,
    sent: usize,
}

impl SharedString {
    fn unsent(&self) -> &[u8] {
        self.bytes.get(self.sent..).or_bug()
    }
}

impl SharedStrings {
    #[inline]
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    /// The memory that the strings keep allocated, including their sent parts.
    pub(super) fn held_bytes(&self) -> usize {
        self.strings.iter().map(|string| string.bytes.capacity()).sum()
    }

    /// The size of the strings that belong after an offset.
    #[inline]
    pub(super) fn bytes_after(&self, offset: usize) -> usize {
        self.strings.iter().rev().take_while(|string| string.at > offset).map(|string| string.unsent().len()).sum()
    }

    pub(super) fn push(&mut self, at: usize, bytes: &Arc<Vec<u8>>) {
        self.unsent_bytes += bytes.len();
        self.strings.push_back(SharedString { at, bytes: Arc::clone(bytes), sent: 0 });
    }

    /// Drops the strings from an offset on.
    #[inline]
    pub(super) fn truncate(&mut self, offset: usize) {
        while let Some(string) = self.strings.pop_back_if(|string| string.at >= offset) {
            self.unsent_bytes -= string.unsent().len();
        }
    }

    /// Adjusts to a buffer in which `range` was replaced by `len` bytes.
    pub(super) fn replace(&mut self, range: &Range<usize>, len: usize) {
        self.strings.retain_mut(|string| {
            let is_replaced = range.start < string.at && string.at < range.end;
            if is_replaced {
                self.unsent_bytes -= string.unsent().len();
            } else if string.at >= range.end {
                string.at = string.at - range.len() + len;
            }
            !is_replaced
        });
    }

    /// The non-empty parts of a range of `buffer` and of the strings within it, in the order in which they are sent.
    pub(super) fn parts<'a>(&'a self, buffer: &'a [u8], range: Range<usize>) -> impl Iterator<Item = &'a [u8]> {
        let Range { mut start, end } = range;
        let strings = self.strings.iter().take_while(move |string| string.at < end);
        let pairs = strings.map(|string| (string.at, string.unsent())).chain([(end, &[][..])]);
        pairs
            .flat_map(move |(at, string)| [buffer.get(std::mem::replace(&mut start, at)..at).or_bug(), string])
            .filter(|part| !part.is_empty())
    }

    /// Records that `count` bytes of the [parts](Self::parts) from the offset `start` on were sent. Returns the offset
    /// at which to continue.
    #[inline]
    pub(super) fn advance(&mut self, mut start: usize, mut count: usize) -> usize {
        while let Some(string) = self.strings.front_mut()
            && let Some(beyond) = (start + count).checked_sub(string.at)
        {
            let sent = beyond.min(string.unsent().len());
            string.sent += sent;
            self.unsent_bytes -= sent;
            (start, count) = (string.at, beyond - sent);
            if self.strings.pop_front_if(|string| string.unsent().is_empty()).is_none() {
                break;
            }
        }
        start + count
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::resp::ReplyBuf;

    #[derive(Clone, Debug)]
    enum Step {
        Reply(usize),
        DiscardLast,
        ReplaceFirstHeld,
        InsertBeforeHeld,
        Release,
        Send(usize),
        DropSent,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => prop_oneof![0usize..9, 20_000usize..20_009].prop_map(Step::Reply),
            1 => Just(Step::DiscardLast),
            1 => Just(Step::ReplaceFirstHeld),
            1 => Just(Step::InsertBeforeHeld),
            3 => Just(Step::Release),
            4 => prop_oneof![1usize..12, 19_990usize..20_020, Just(usize::MAX)].prop_map(Step::Send),
            1 => Just(Step::DropSent),
        ]
    }

    /// A buffer, and the offsets that a connection keeps for it.
    #[derive(Default)]
    struct Queue {
        buf: ReplyBuf,
        written: usize,
        ready: usize,
        held: VecDeque<usize>,
    }

    impl Queue {
        /// Returns what the step sends.
        fn run(&mut self, step: &Step) -> Vec<u8> {
            let Self { buf, written, ready, held } = self;
            match *step {
                Step::Reply(len) => {
                    let start = buf.len();
                    buf.bulk_shared(&Arc::new((0..len).map(|at| (at % 251) as u8).collect()));
                    assert_eq!(buf.bytes_from(start), format!("${len}\r\n\r\n").len() + len);
                    held.push_back(buf.len() - start);
                }
                Step::DiscardLast => buf.truncate(buf.len() - held.pop_back().unwrap_or(0)),
                Step::ReplaceFirstHeld | Step::InsertBeforeHeld => {
                    let replaced = if let Step::ReplaceFirstHeld = step { held.pop_front().unwrap_or(0) } else { 0 };
                    buf.replace(*ready..*ready + replaced, b"+other\r\n");
                    held.push_front(8);
                }
                Step::Release => *ready += held.pop_front().unwrap_or(0),
                Step::Send(count) => {
                    let sent: Vec<u8> = buf.parts(*written..*ready).flatten().copied().take(count).collect();
                    *written = buf.advance(*written, sent.len());
                    return sent;
                }
                Step::DropSent => {
                    buf.drop_front(*written);
                    *ready -= std::mem::take(written);
                }
            }
            Vec::new()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_buffer_that_shares_sends_the_same_as_one_that_copies(steps in prop::collection::vec(step(), 0..40)) {
            let mut sharing = Queue::default();
            let mut copying = Queue::default();
            sharing.buf.set_sharing(true);
            for step in &steps {
                prop_assert!(sharing.run(step) == copying.run(step), "{step:?}");
                let unsent = |queue: &Queue| queue.buf.len() - queue.written + queue.buf.shared_bytes();
                prop_assert_eq!(unsent(&sharing), unsent(&copying));
                prop_assert!(sharing.buf.len() < 1_000);
            }
        }
    }

    #[test]
    fn a_string_is_held_until_its_last_byte_is_sent_or_discarded() {
        let mut reply = ReplyBuf::default();
        reply.set_sharing(true);
        reply.bulk_shared(&Arc::new(vec![0; 100_000]));
        let written = reply.advance(0, b"$100000\r\n".len() + 99_999);
        reply.drop_front(written);
        assert_eq!((reply.shared_bytes(), reply.held_bytes()), (1, 100_002));
        reply.clear();
        assert_eq!((reply.shared_bytes(), reply.held_bytes()), (0, 2));
    }

    #[test]
    fn shared_strings_count_toward_the_limit() {
        let mut reply = ReplyBuf::default();
        let string = Arc::new(vec![0; 100_000]);
        reply.set_sharing(true);
        reply.limit(250_000);
        (0..100).for_each(|_| reply.bulk_shared(&string));
        assert_eq!((reply.is_too_long(), reply.room(), Arc::strong_count(&string)), (true, 0, 4));
        reply.clear();
        assert_eq!((reply.room(), Arc::strong_count(&string)), (250_000, 1));
    }
}
