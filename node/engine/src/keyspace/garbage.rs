//! What left the keyspace and is still to be dropped: as much at a time as its owner likes, since gigabytes may leave at once.

use super::SlotTable;
use super::entry::Entry;
use super::table::HashTable;
use super::value::Value;

#[derive(Debug, Default)]
pub(crate) struct Garbage {
    values: Vec<Value>,
    tables: Vec<HashTable<Entry>>,
    /// Tables that came together, and stay in their list until their turn.
    lists: Vec<Vec<SlotTable>>,
    /// What all of it took when it left.
    bytes: usize,
}

impl Garbage {
    pub(super) fn take_in(&mut self, table: SlotTable) {
        self.bytes += table.used_bytes;
        self.tables.push(table.entries);
    }

    pub(super) fn take_in_all(&mut self, tables: Vec<SlotTable>) {
        if !tables.is_empty() {
            self.bytes += tables.iter().map(|table| table.used_bytes).sum::<usize>();
            self.lists.push(tables);
        }
    }

    pub(super) fn extend(&mut self, value: Option<Value>) {
        self.bytes += value.as_ref().map_or(0, Value::heap_bytes);
        self.values.extend(value);
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.values.append(&mut other.values);
        self.tables.append(&mut other.tables);
        self.lists.append(&mut other.lists);
        self.bytes += other.bytes;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.tables.is_empty() && self.lists.is_empty()
    }

    /// Drops about so many entries and elements. Returns how many it dropped, which is 0 only if nothing is left.
    pub(crate) fn drop_some(&mut self, count: usize) -> usize {
        let mut dropped = 0;
        while dropped < count {
            if let Some(value) = self.values.last_mut() {
                match value.drop_some(count - dropped) {
                    0 => {
                        self.values.pop();
                        dropped += 1;
                    }
                    elements => dropped += elements,
                }
            } else if let Some(table) = self.tables.last_mut() {
                let Some(entries) = table.take_some() else {
                    self.tables.pop();
                    continue;
                };
                dropped += entries.len();
                // Large collections have their turn next.
                self.values.extend(entries.into_iter().filter_map(|mut entry| entry.take_slow_value()));
            } else if let Some(list) = self.lists.pop() {
                self.tables.extend(list.into_iter().map(|table| table.entries));
            } else {
                break;
            }
        }
        dropped
    }
}
