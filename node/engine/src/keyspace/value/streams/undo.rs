//! The inverse of each change to a stream, for the undo log.

use super::{Consumer, EntryId, Group, Pending, Stream, StreamChange};

pub(super) fn invert_stream(stream: &Stream, change: StreamChange<'_>, emit: &mut dyn FnMut(StreamChange<'_>)) {
    let mut buffer = Vec::new();
    match change {
        StreamChange::Add { id, .. } | StreamChange::Delete { id } => emit(match stream.get(id) {
            Some(fields) => StreamChange::Add { id, fields: fields.text(&mut buffer) },
            None => StreamChange::Delete { id },
        }),
        StreamChange::Trim { before } => {
            let trimmed = stream.range(EntryId::MIN, before).filter(|(id, _)| *id < before);
            trimmed.for_each(|(id, fields)| emit(StreamChange::Add { id, fields: fields.text(&mut buffer) }));
        }
        StreamChange::Meta { .. } => {}
        StreamChange::Group { group, .. }
        | StreamChange::GroupDelete { group }
        | StreamChange::Consumer { group, .. }
        | StreamChange::ConsumerDelete { group, .. }
        | StreamChange::Pending { group, .. }
        | StreamChange::PendingDelete { group, .. } => match stream.group(group) {
            Some(old) => invert_group(group, old, change, emit),
            None => emit(StreamChange::GroupDelete { group }),
        },
    }
    emit(StreamChange::Meta { last_id: stream.last_id, added: stream.added, deleted_max: stream.deleted_max });
}

fn invert_group<'a>(group: &'a [u8], old: &'a Group, change: StreamChange<'a>, emit: &mut dyn FnMut(StreamChange<'_>)) {
    let old_consumer = |consumer: &'a [u8]| match old.consumers.get(consumer).map(Box::as_ref) {
        Some(&Consumer { seen_ms, active_ms, .. }) => StreamChange::Consumer { group, consumer, seen_ms, active_ms },
        None => StreamChange::ConsumerDelete { group, consumer },
    };
    let old_pending = |id: EntryId| match old.pending.get(id) {
        Some(&Pending { ref consumer, delivered_ms, deliveries }) => {
            StreamChange::Pending { group, consumer, id, delivered_ms, deliveries }
        }
        None => StreamChange::PendingDelete { group, id },
    };
    emit(StreamChange::Group { group, last_id: old.last_id, read: old.read });
    match change {
        StreamChange::GroupDelete { .. } => {
            old.consumers.keys().for_each(|consumer| emit(old_consumer(consumer)));
            old.pending.ids().for_each(|id| emit(old_pending(id)));
        }
        StreamChange::Consumer { consumer, .. } => emit(old_consumer(consumer)),
        StreamChange::ConsumerDelete { consumer, .. } => {
            emit(old_consumer(consumer));
            let pending = old.consumers.get(consumer).into_iter().flat_map(|consumer| consumer.pending.ids());
            pending.for_each(|id| emit(old_pending(id)));
        }
        StreamChange::Pending { id, .. } | StreamChange::PendingDelete { id, .. } => emit(old_pending(id)),
        _ => {}
    }
}
