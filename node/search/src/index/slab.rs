//! Gives items small numbers, which bitmaps store compactly.

use roaring::RoaringBitmap;

/// A new item takes the lowest free number, so the slab shrinks again after its peak.
#[derive(Debug)]
pub(super) struct Slab<T> {
    items: Vec<Option<T>>,
    /// The numbers of the gaps in `items`.
    free: RoaringBitmap,
}

impl<T> Slab<T> {
    pub(super) fn new() -> Self {
        Self { items: Vec::new(), free: RoaringBitmap::new() }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.items)
    }

    /// The number that the next item will get.
    pub(super) fn next_id(&self) -> u32 {
        self.free.min().unwrap_or(self.items.len() as u32)
    }

    pub(super) fn get(&self, id: u32) -> Option<&T> {
        self.items.get(id as usize)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        self.items.get_mut(id as usize)?.as_mut()
    }

    pub(super) fn insert(&mut self, item: T) -> u32 {
        let id = self.next_id();
        self.free.remove(id);
        match self.items.get_mut(id as usize) {
            Some(gap) => *gap = Some(item),
            None => self.items.push(Some(item)),
        }
        id
    }

    pub(super) fn remove(&mut self, id: u32) -> Option<T> {
        let item = self.items.get_mut(id as usize)?.take()?;
        self.free.insert(id);
        while self.items.pop_if(|last| last.is_none()).is_some() {
            self.free.remove(self.items.len() as u32);
        }
        if self.items.len() < self.items.capacity() / 4 {
            self.items.shrink_to(2 * self.items.len());
        }
        Some(item)
    }
}
