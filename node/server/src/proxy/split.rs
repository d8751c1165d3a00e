//! Divides a request, or a batch of writes, among the slots of its keys.

use std::collections::BTreeMap;

use ringmaster_engine::{Keys, Merge, Routing, TxnCommand};
use ringmaster_ring::Slot;

use super::merge::Join;
use super::proxied::{Part, Target};

/// The arguments for each slot.
type Pieces<'a> = Vec<(Slot, Vec<&'a [u8]>)>;

/// Splits a request into one part per slot.
pub(crate) fn request(request: TxnCommand<'_>, is_read: bool) -> (Vec<Part>, Join) {
    let (pieces, join) = by_slot(request);
    (pieces.iter().map(|(slot, args)| Part::new(Target::Slot(*slot), args, is_read)).collect(), join)
}

/// Splits a transaction into one transaction per slot. The commands on one key therefore keep their order, and are
/// executed together or not at all.
pub(crate) fn transaction(commands: &[TxnCommand<'_>]) -> (Vec<Part>, Join) {
    let mut parts = Vec::new();
    let mut part_of_slot = BTreeMap::new();
    let mut joins = Vec::new();
    for command in commands {
        let (pieces, join) = by_slot(*command);
        let mut answers = Vec::new();
        for (slot, args) in pieces {
            let number = *part_of_slot.entry(slot).or_insert_with(|| {
                parts.push(Part::new(Target::Slot(slot), &[b"MULTI"], false));
                parts.len() - 1
            });
            let Some(Part { requests, .. }) = parts.get_mut(number) else { continue };
            answers.push((number, requests.replies() - 1));
            requests.add(&args);
        }
        joins.push((answers, join));
    }
    parts.iter_mut().for_each(|part| part.requests.add(&[b"EXEC"]));
    (parts, Join::Transaction(joins))
}

fn by_slot(TxnCommand { spec, args }: TxnCommand<'_>) -> (Pieces<'_>, Join) {
    let (Some(Routing::Keys(merge)), Keys::Range { step, last, .. }, [name, rest @ ..]) =
        (spec.routing(args), spec.keys, args)
    else {
        let key = spec.keys_of(args).ok().and_then(|mut keys| keys.next());
        return (vec![(key.map_or(Slot::FIRST, Slot::of_key), args.to_vec())], Join::ONE);
    };
    // Every part gets the arguments after the keys.
    let (keys, shared) = rest.split_at(rest.len().saturating_add_signed(last + 1).min(rest.len()));
    let mut slots: BTreeMap<Slot, (Vec<&[u8]>, Vec<usize>)> = BTreeMap::new();
    for (position, key) in keys.chunks(step).enumerate() {
        let slot = Slot::of_key(key.first().copied().unwrap_or_default());
        let (args, positions) = slots.entry(slot).or_insert_with(|| (vec![*name], Vec::new()));
        args.extend_from_slice(key);
        positions.push(position);
    }
    slots.values_mut().for_each(|(args, _)| args.extend_from_slice(shared));
    let (pieces, positions) = slots.into_iter().map(|(slot, (args, positions))| ((slot, args), positions)).unzip();
    (pieces, if merge == Merge::ByKey { Join::ByKey(positions) } else { Join::Plain(merge) })
}
