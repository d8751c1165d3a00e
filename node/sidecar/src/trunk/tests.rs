//! Tests two ends of a trunk, which a socket in memory connects.

use proptest::prelude::*;

use super::*;

/// One direction of a socket, which takes `room` bytes more.
#[derive(Default)]
struct Wire {
    bytes: Vec<u8>,
    room: usize,
}

struct End<'a> {
    input: &'a mut Wire,
    output: &'a mut Wire,
}

impl Socket for End<'_> {
    fn poll_read(&mut self, _: &mut Context<'_>, into: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        let count = self.input.bytes.len();
        into.append(&mut self.input.bytes);
        if count == 0 { Poll::Pending } else { Poll::Ready(Ok(count)) }
    }

    fn poll_write_all(&mut self, _: &mut Context<'_>, output: &mut Vec<u8>) -> Poll<io::Result<()>> {
        let count = output.len().min(self.output.room);
        self.output.room -= count;
        self.output.bytes.extend(output.drain(..count));
        if output.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

#[derive(Default)]
struct Pair {
    trunks: [Trunk; 2],
    wires: [Wire; 2],
    /// The two ends of tunnel N are at 2N and 2N + 1.
    tunnels: Vec<Tunnel>,
}

impl Pair {
    fn with_tunnels(count: usize) -> Self {
        let mut pair = Self::default();
        for _ in 0..count {
            pair.tunnels.push(pair.trunks[0].open());
            pair.exchange(usize::MAX);
        }
        pair
    }

    /// Lets each end send this much. Returns whether the trunk goes on.
    fn exchange(&mut self, room: usize) -> bool {
        [0, 1, 0].into_iter().all(|side| {
            let [output, input] = self.wires.get_disjoint_mut([side, 1 - side]).unwrap();
            output.room = room;
            let cx = &mut Context::from_waker(Waker::noop());
            self.trunks[side].poll(cx, &mut End { input, output }, |tunnel| self.tunnels.push(tunnel)).is_pending()
        })
    }

    fn write(&self, end: usize, bytes: &[u8]) -> usize {
        if let Poll::Ready(count) = self.tunnels[end].write(None, &[bytes]) { count.unwrap() } else { 0 }
    }

    fn read(&self, end: usize, bytes_max: usize) -> Poll<Vec<u8>> {
        self.tunnels[end].read(None, bytes_max, <[u8]>::to_vec)
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(usize),
    Read(usize),
    Window(usize),
    Limit(usize),
    Exchange(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let bytes = || prop_oneof![1..20_usize, 1..9_000_usize, 1..300_000_usize];
    prop_oneof![
        4 => bytes().prop_map(Step::Write),
        4 => bytes().prop_map(Step::Read),
        1 => bytes().prop_map(|bytes| Step::Window(FIRST_CREDIT_BYTES + bytes)),
        1 => bytes().prop_map(Step::Limit),
        4 => bytes().prop_map(Step::Exchange),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_tunnel_delivers_its_bytes_in_order_and_holds_at_most_its_window(
        steps in prop::collection::vec((0..6_usize, step()), 0..200),
    ) {
        let mut pair = Pair::with_tunnels(3);
        let mut sent = [const { Vec::<u8>::new() }; 6];
        let mut received = [const { Vec::<u8>::new() }; 6];
        let mut largest_windows = [FIRST_CREDIT_BYTES; 6];
        let pattern = Vec::from_iter((0..=250).cycle().take(310_000));
        let mut read = |pair: &Pair, end: usize, bytes| pair.read(end, bytes).map(|it| received[end].extend(it)).is_ready();
        for (end, step) in steps {
            match step {
                Step::Write(len) => {
                    let bytes = &pattern[(sent[end].len() + end) % 251..][..len];
                    sent[end].extend(&bytes[..pair.write(end, bytes)]);
                }
                Step::Read(bytes) => _ = read(&pair, end, bytes),
                Step::Window(bytes) => {
                    pair.tunnels[end].window_bytes = bytes;
                    largest_windows[end] = largest_windows[end].max(bytes);
                }
                Step::Limit(bytes) => pair.trunks[end % 2].limit_windows(bytes),
                Step::Exchange(room) => prop_assert!(pair.exchange(room)),
            }
            prop_assert!(pair.trunks[end % 2].state().tunnels.open[&pair.tunnels[end].id()].input.len() <= largest_windows[end]);
        }
        prop_assert!(pair.exchange(usize::MAX));
        (0..6).for_each(|end| while read(&pair, end, usize::MAX) {});
        prop_assert!((0..6).all(|end| sent[end] == received[end ^ 1]));
        // Readers that wait have left their writers credit.
        prop_assert!(pair.exchange(usize::MAX) && (0..6).all(|end| pair.write(end, b"x") == 1));
    }
}

#[test]
fn a_short_write_passes_a_tunnel_that_is_not_read_and_one_that_fills_the_trunk() {
    let mut pair = Pair::with_tunnels(3);
    let long = vec![0; 1 << 20];
    assert_eq!([pair.write(0, &long), pair.write(0, &long)], [FIRST_CREDIT_BYTES, 0]);
    pair.tunnels[3].window_bytes = long.len();
    assert!(pair.read(3, 1).is_pending() && pair.exchange(usize::MAX));
    assert_eq!([pair.write(2, &long), pair.write(2, &long), pair.write(4, b"short")], [WRITE_BYTES_MAX, 0, 5]);
    assert!(pair.tunnels[2].write(None, &[]).is_pending(), "a caller that waits for room would spin");
    assert!(pair.exchange(usize::MAX));
    assert_eq!(pair.read(5, 9), Poll::Ready(b"short".to_vec()));
}

#[test]
fn unused_credit_is_taken_back_and_given_again() {
    let mut pair = Pair::with_tunnels(1);
    let long = vec![0; 100_000];
    pair.tunnels[1].window_bytes = 1 << 20;
    assert!(pair.read(1, 1).is_pending());
    for (limit, taken) in [(10_000, 8_192), (0, FIRST_CREDIT_BYTES), (usize::MAX, long.len())] {
        pair.trunks[1].limit_windows(limit);
        while pair.read(1, usize::MAX).is_ready() {}
        assert!(pair.exchange(usize::MAX));
        assert_eq!(pair.write(0, &long), taken);
        assert!(pair.exchange(usize::MAX));
    }
}

#[test]
fn what_has_arrived_is_read_before_the_end_of_a_tunnel_or_of_its_trunk() {
    let mut pair = Pair::with_tunnels(2);
    assert_eq!([pair.write(0, b"last"), pair.write(3, b"last")], [4, 4]);
    pair.tunnels.pop();
    assert!(pair.exchange(usize::MAX));
    assert!(matches!(pair.tunnels[2].write(None, &[b"x"]), Poll::Ready(Err(_))));
    for end in [2, 1] {
        assert_eq!([(); 2].map(|()| pair.read(end, 9)), [b"last".to_vec(), Vec::new()].map(Poll::Ready));
        pair.trunks[1].end();
    }
}

#[test]
fn bytes_without_credit_and_a_number_that_was_used_end_the_trunk() {
    for (kind, payload) in [(Kind::Data, &[0; FIRST_CREDIT_BYTES + 1][..]), (Kind::Open, &1_u64.to_be_bytes())] {
        let mut pair = Pair::with_tunnels(1);
        kind.encode(payload, &mut pair.wires[0].bytes);
        assert!(!pair.exchange(usize::MAX), "{kind:?}");
    }
}
