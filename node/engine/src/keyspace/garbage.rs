//! Data that was removed from the keyspace and awaits lazy free. Its owner drops it in steps of any size, since
//! gigabytes may be removed at once.

use super::SlotTable;
use super::entry::Entry;
use super::table::HashTable;
use super::value::Value;

#[derive(Debug, Default)]
pub(crate) struct Garbage {
    values: Vec<Value>,
    tables: Vec<HashTable<Entry>>,
    /// Batches of tables that were removed together. Each stays in its vector until it is dropped.
    lists: Vec<Vec<SlotTable>>,
    /// The memory that all of this used when it was removed.
    bytes: usize,
}

impl Garbage {
    pub(super) fn add_table(&mut self, table: SlotTable) {
        self.bytes += table.used_bytes;
        self.tables.push(table.entries);
    }

    pub(super) fn add_tables(&mut self, tables: Vec<SlotTable>) {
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

    /// Drops about `count` entries and elements. Returns how many it dropped, which is 0 only if nothing is left.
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
                // Queue large collections, to be dropped incrementally next.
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
