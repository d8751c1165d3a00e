//! Writes a file sequentially. Long runs of whole pages are written with direct I/O, which bypasses the page cache.
//!
//! Filling the page cache and writing it back takes several times the CPU time, and cached pages count against the
//! container's memory. No page is written both ways: the partial pages before and after a run go through the cache.

use std::fs::File;
use std::io::{self, Write};

use ringmaster_store::FileWriter;
use rustix::fs::{Advice, OFlags, fcntl_setfl};

use super::pages::{PAGE_BYTES, bytes_before_page};

/// The most bytes that are buffered for one write.
const BUFFER_BYTES_MAX: usize = 1 << 20;
/// The minimum size of a direct write. Each direct write waits for the disk, which does not pay off for fewer bytes.
pub const DIRECT_BYTES_MIN: usize = 256 << 10;

/// Bytes that are neither flushed nor synced are lost on drop. After an error the appender is unusable.
pub(super) struct Appender {
    file: File,
    /// Holds the pending bytes from `start` on, and never reallocates. They have the same offset within a page in
    /// memory as in the file.
    buffer: Vec<u8>,
    start: usize,
    /// A direct write has failed, so no other is tried on this file.
    is_direct_refused: bool,
}

impl Appender {
    /// The file must be empty.
    pub(super) fn new(file: File) -> Self {
        let mut appender = Self {
            file,
            buffer: Vec::with_capacity(BUFFER_BYTES_MAX + PAGE_BYTES),
            start: 0,
            is_direct_refused: false,
        };
        appender.begin_in_page(0);
        appender
    }

    /// Where the first whole page of the buffer begins.
    fn first_page(&self) -> usize {
        bytes_before_page(&self.buffer)
    }

    fn begin_in_page(&mut self, offset: usize) {
        self.start = self.first_page() + offset;
        self.buffer.resize(self.start, 0);
    }

    fn free_bytes(&self) -> usize {
        self.first_page() + BUFFER_BYTES_MAX - self.buffer.len()
    }
}

impl Write for Appender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.free_bytes() == 0 {
            self.flush()?;
        }
        let taken = bytes.get(..self.free_bytes()).unwrap_or(bytes);
        self.buffer.extend_from_slice(taken);
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut left = self.buffer.get(self.start..).unwrap_or_default();
        let (before, pages) = left.split_at(bytes_before_page(left).min(left.len()));
        let run = pages.split_at(pages.len() - pages.len() % PAGE_BYTES).0;
        if run.len() >= DIRECT_BYTES_MIN && !self.is_direct_refused {
            self.file.write_all(before)?;
            let written = write_directly(&self.file, run)?;
            self.is_direct_refused = written.is_none();
            left = pages.split_at(written.unwrap_or(0)).1;
        }
        self.file.write_all(left)?;
        self.begin_in_page((self.buffer.len() - self.first_page()) % PAGE_BYTES);
        Ok(())
    }
}

impl FileWriter for Appender {
    fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file.sync_data()
    }

    fn drop_cache(&mut self) {
        let _only_advice = rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed);
    }
}

/// Returns how many bytes were written, or `None` if the direct write failed. The caller then writes through the page
/// cache, so as with small writes, that write reports a full disk and the next fsync reports a bad one.
fn write_directly(mut file: &File, run: &[u8]) -> io::Result<Option<usize>> {
    if fcntl_setfl(file, OFlags::DIRECT).is_err() {
        return Ok(None);
    }
    let written = file.write(run);
    fcntl_setfl(file, OFlags::empty())?;
    Ok(written.ok())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Write lengths at and around every boundary, each with whether a flush follows.
    fn writes() -> impl Iterator<Item = (usize, bool)> {
        let bounds =
            [1, PAGE_BYTES, DIRECT_BYTES_MIN, DIRECT_BYTES_MIN + PAGE_BYTES, BUFFER_BYTES_MAX, 2 * BUFFER_BYTES_MAX];
        let lengths = bounds.into_iter().flat_map(|bound| [bound, bound - 1, bound + 1, bound + 61]);
        [true, false].into_iter().flat_map(move |flushes| lengths.clone().map(move |length| (length, flushes)))
    }

    /// No two pages are equal.
    fn content() -> Vec<u8> {
        (0..u32::MAX).flat_map(u32::to_le_bytes).take(writes().map(|(length, _)| length).sum()).collect()
    }

    #[test]
    fn a_file_has_what_was_flushed_wherever_the_writes_end() {
        let path = std::env::temp_dir().join(format!("ringmaster-appender-{}", std::process::id()));
        let mut appender = Appender::new(File::create(&path).unwrap());
        let content = content();
        let mut end = 0;
        for (length, flushes) in writes() {
            appender.write_all(&content[end..end + length]).unwrap();
            end += length;
            if flushes {
                appender.flush().unwrap();
                assert_eq!(std::fs::metadata(&path).unwrap().len(), end as u64);
            }
        }
        appender.sync().unwrap();
        let read = std::fs::read(&path);
        let is_ext4 = rustix::fs::statfs(&path).unwrap().f_type == libc::EXT4_SUPER_MAGIC;
        std::fs::remove_file(path).unwrap();
        assert!(read.unwrap() == content);
        assert!(!(is_ext4 && appender.is_direct_refused), "a run did not begin at a page");
    }

    #[test]
    fn an_error_in_a_long_write_is_reported() {
        let path = std::env::temp_dir().join(format!("ringmaster-unwritable-{}", std::process::id()));
        File::create(&path).unwrap();
        let mut appender = Appender::new(File::open(&path).unwrap());
        std::fs::remove_file(path).unwrap();
        appender.write_all(&vec![1; DIRECT_BYTES_MIN]).unwrap();
        assert_eq!(appender.sync().unwrap_err().raw_os_error(), Some(libc::EBADF));
    }

    #[test]
    fn all_is_written_where_direct_writes_are_refused() {
        // A socket rejects direct writes, like a file system without `O_DIRECT`.
        let (to, mut from) = UnixStream::pair().unwrap();
        let reader = std::thread::spawn(move || {
            let mut read = Vec::new();
            from.read_to_end(&mut read).map(|_| read)
        });
        let mut appender = Appender::new(OwnedFd::from(to).into());
        let content = content();
        appender.write_all(&content).and_then(|()| appender.flush()).unwrap();
        assert!(appender.is_direct_refused);
        drop(appender);
        assert!(reader.join().unwrap().unwrap() == content);
    }
}
