//! A short file in `/proc` that stays open, so that reading it takes one system call instead of five.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;

/// The kernel generates the text again for each read from the file's start.
#[derive(Debug)]
pub struct ProcFile {
    path: &'static str,
    file: OnceLock<File>,
}

impl ProcFile {
    #[must_use]
    pub const fn new(path: &'static str) -> Self {
        Self { path, file: OnceLock::new() }
    }

    /// Parses the file's first KiB.
    pub fn read<T>(&self, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let file = self.file.get().or_else(|| File::open(self.path).ok().map(|file| self.file.get_or_init(|| file)))?;
        let mut bytes = [0; 1 << 10];
        let len = file.read_at(&mut bytes, 0).ok()?;
        parse(&String::from_utf8_lossy(bytes.get(..len)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_stays_open_has_current_contents() {
        // Every read adds to the process's count of system calls.
        let file = ProcFile::new("/proc/self/io");
        let read = || file.read(|text| Some(text.to_owned())).unwrap();
        assert_ne!(read(), read());
    }
}
