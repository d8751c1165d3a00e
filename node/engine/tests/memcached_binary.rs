//! The parser of memcached's binary protocol, on seeded streams of valid and damaged packets.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use ringmaster_engine::Protocol;
use ringmaster_engine::memcached::binary::Request;
use ringmaster_engine::memcached::{Arrival, FrameLimits, Framer, LikelyKeys, Words};

use crate::common::{NOW, engine, execute};

const LIMITS: FrameLimits = FrameLimits { line_bytes_max: 1 << 14, data_bytes_max: 48 };

/// Opcodes with keys, the length of their extras, and whether they have values.
const SHAPES: &[(&[u8], usize, bool)] = &[
    (&[0x00, 0x04, 0x09, 0x0c, 0x0d, 0x14], 0, false),
    (&[0x01, 0x02, 0x03, 0x11, 0x12, 0x13], 8, true),
    (&[0x05, 0x06, 0x15, 0x16], 20, false),
    (&[0x0e, 0x0f, 0x19, 0x1a], 0, true),
    (&[0x1c, 0x1d, 0x1e, 0x23, 0x24], 4, false),
];

#[derive(Clone, Debug)]
struct Sample {
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    wire: Vec<u8>,
}

fn samples() -> impl Strategy<Value = Vec<Sample>> {
    let key = prop_oneof![3 => Just(b"a b\r\n".to_vec()), 1 => prop::collection::vec(any::<u8>(), 1..=250)];
    let extras = prop_oneof![Just([0; 20]), Just([0xff; 20]), any::<[u8; 20]>()];
    let value = prop::collection::vec(any::<u8>(), 0..64);
    let cas = prop_oneof![Just(0), any::<u64>()];
    let parts = (select(SHAPES), any::<Index>(), extras, key, value, cas);
    let sample = parts.prop_map(|((opcodes, extras_bytes, has_value), index, extras, key, value, cas)| {
        let value = has_value.then_some(value);
        let body = [&extras[..extras_bytes], &key, value.as_deref().unwrap_or_default()].concat();
        let start = [0x80, *index.get(opcodes), 0, key.len() as u8, extras_bytes as u8, 0, 0, 0];
        let wire = [&start[..], &(body.len() as u32).to_be_bytes(), b"opaq", &cas.to_be_bytes(), &body].concat();
        Sample { key, value, wire }
    });
    prop::collection::vec(sample, 1..12)
}

/// The frames of a stream that arrives `step` bytes at a time.
fn frames(wire: &[u8], step: usize) -> Vec<Arrival<'_>> {
    let mut framer = Framer::default();
    let mut found = Vec::new();
    let mut start = 0;
    let mut end = 0;
    loop {
        match framer.next(&wire[start..end], LIMITS) {
            Arrival::Incomplete(_) if end == wire.len() => return found,
            Arrival::Incomplete(_) => end = wire.len().min(end + step),
            Arrival::Dropped(len) => start += len,
            frame @ (Arrival::Binary { len, .. } | Arrival::Request { len, .. }) => {
                found.push(frame);
                start += len;
            }
            last @ (Arrival::Malformed(_) | Arrival::LineTooLong) => return found.into_iter().chain([last]).collect(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(128) })]

    #[test]
    fn each_valid_packet_becomes_a_command_that_the_engine_accepts(samples in samples(), step in 1usize..90) {
        let wire: Vec<u8> = samples.iter().flat_map(|sample| sample.wire.clone()).collect();
        let likely_keys = LikelyKeys { keys: Words(b""), requests: &wire };
        prop_assert!(likely_keys.eq(samples.iter().map(|sample| sample.key.as_slice())));
        let engine = engine();
        let frames = frames(&wire, step);
        prop_assert_eq!(frames.len(), samples.len());
        for (frame, sample) in frames.iter().zip(&samples) {
            let Arrival::Binary { packet, .. } = frame else { panic!("{frame:?}") };
            prop_assert_eq!(packet.key, sample.key.as_slice());
            if sample.value.as_ref().is_some_and(|value| value.len() > LIMITS.data_bytes_max) {
                prop_assert_eq!(packet.request(), Request::TooLarge);
                continue;
            }
            let Request::Keyed { command, line, data } = packet.request() else { panic!("{packet:?}") };
            prop_assert_eq!(data, sample.value.as_deref());
            let args = [command.as_bytes(), packet.key, line.as_bytes()].into_iter().chain(data);
            let (_, reply) = execute(&engine, &args.map(<[u8]>::to_vec).collect::<Vec<_>>(), NOW, Protocol::Resp2);
            prop_assert!(!reply.starts_with("(error) ERR"), "{}: {}", line, reply);
        }
    }

    #[test]
    fn a_damaged_header_parses_the_same_however_it_is_split(
        mut samples in samples(),
        (victim, offset, byte) in (any::<Index>(), 0usize..12, any::<u8>()),
        step in 1usize..90,
    ) {
        victim.get_mut(&mut samples).wire[offset] = byte;
        let wire: Vec<u8> = samples.into_iter().flat_map(|sample| sample.wire).collect();
        prop_assert_eq!(frames(&wire, step), frames(&wire, wire.len()));
    }
}
