//! Data that was removed from the keyspace and awaits lazy free. Its owner drops it in steps of any size, since
//! gigabytes may be removed at once.
//!
//! Entries are dropped in about the order of their addresses, so that the allocator's pages become free one after the
//! other. In the order of their tables, all pages would stay partly used until the end. The threads that own the pages
//! would have to visit them all in each collection, and then to free them all at once, while their clients wait.

use std::collections::BTreeMap;

use super::SlotTable;
use super::entry::Entry;
use super::table::HashTable;
use super::value::Value;

/// Entries are sorted into regions of memory of this size. Within a region, their order is arbitrary.
const REGION_BYTES: usize = 1 << 20;
/// Smaller entries are not sorted, because their pointers would add too much to the memory that is waiting to be freed.
const SORTED_BYTES_MIN: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Garbage {
    values: Vec<Value>,
    tables: Vec<HashTable<Entry>>,
    /// Batches of tables that were removed together. Each stays in its vector until it is dropped.
    lists: Vec<Vec<SlotTable>>,
    /// The entries that were taken out of the tables, by their region of memory. No region's list is empty.
    regions: BTreeMap<usize, Vec<Entry>>,
    /// The memory that all of this used when it was removed. It falls only when nothing is left.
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
        for (region, mut entries) in other.regions {
            self.regions.entry(region).or_default().append(&mut entries);
        }
        self.bytes += other.bytes;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.tables.is_empty() && self.lists.is_empty() && self.regions.is_empty()
    }

    /// Drops about `count` entries and elements. Returns how many, which is 0 only if nothing is left.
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
                // Read all entries before freeing any, so that their cache misses overlap.
                let addresses: Vec<_> = entries.iter().map(|entry| entry.data_address(SORTED_BYTES_MIN)).collect();
                // Sorting an entry frees nothing, but the table has freed the storage of these entries.
                dropped += addresses.iter().filter(|address| address.is_none()).count().max(1);
                for (entry, address) in entries.into_iter().zip(addresses) {
                    if let Some(address) = address {
                        self.regions.entry(address / REGION_BYTES).or_default().push(entry);
                    }
                }
            } else if let Some(list) = self.lists.pop() {
                self.tables.extend(list.into_iter().map(|table| table.entries));
            } else if let Some(mut region) = self.regions.first_entry() {
                // Queue a large collection, to be dropped incrementally next.
                self.values.extend(region.get_mut().pop().and_then(|mut entry| entry.take_slow_value()));
                dropped += 1;
                if region.get().is_empty() {
                    region.remove();
                }
            } else {
                self.bytes = 0;
                break;
            }
        }
        dropped
    }
}
