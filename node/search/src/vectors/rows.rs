//! Rows of equal width, in pages. Growing never copies more than one page, and shrinking frees memory.

const ROWS_PER_PAGE: usize = 128;

#[derive(Debug)]
pub(super) struct Rows<T> {
    width: usize,
    len: usize,
    pages: Vec<Vec<T>>,
}

impl<T: Copy + Default> Rows<T> {
    pub(super) fn new(width: usize) -> Self {
        Self { width, len: 0, pages: Vec::new() }
    }

    pub(super) fn width(&self) -> usize {
        self.width
    }

    pub(super) fn bytes(&self) -> usize {
        self.len * self.width * size_of::<T>()
    }

    /// Empty if there is no such row.
    #[inline(always)]
    pub(super) fn get(&self, row: usize) -> &[T] {
        let start = row % ROWS_PER_PAGE * self.width;
        self.pages.get(row / ROWS_PER_PAGE).and_then(|page| page.get(start..start + self.width)).unwrap_or_default()
    }

    pub(super) fn get_mut(&mut self, row: usize) -> &mut [T] {
        let start = row % ROWS_PER_PAGE * self.width;
        let page = self.pages.get_mut(row / ROWS_PER_PAGE);
        page.and_then(|page| page.get_mut(start..start + self.width)).unwrap_or_default()
    }

    /// Adds a row of zeros.
    pub(super) fn push(&mut self) -> &mut [T] {
        if self.len.is_multiple_of(ROWS_PER_PAGE) {
            self.pages.push(Vec::new());
        }
        self.pages.last_mut().into_iter().for_each(|page| page.resize(page.len() + self.width, T::default()));
        self.len += 1;
        self.get_mut(self.len - 1)
    }

    pub(super) fn pop(&mut self) -> Vec<T> {
        let Some(page) = self.pages.last_mut() else { return Vec::new() };
        let last = page.drain(page.len() - self.width..).collect();
        self.pages.pop_if(|page| page.is_empty());
        self.len -= 1;
        last
    }

    /// Removes a row, and moves the last one into its place.
    pub(super) fn swap_remove(&mut self, row: usize) {
        let last = self.pop();
        self.get_mut(row).iter_mut().zip(last).for_each(|(place, value)| *place = value);
    }
}
