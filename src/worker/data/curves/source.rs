//! Reads parts of a file that a job may be writing.

use std::{fs::File, io, os::unix::fs::FileExt as _};

/// A file, or its contents in a test.
pub trait Source {
    fn size(&self) -> io::Result<u64>;

    /// Returns the part of a range that exists.
    fn range(&self, start: u64, end: u64) -> io::Result<Vec<u8>>;
}

impl Source for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn range(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; end.min(self.size()?).saturating_sub(start) as usize];
        self.read_exact_at(&mut bytes, start).map(|()| bytes)
    }
}

impl Source for &[u8] {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn range(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let end = end.min(self.len() as u64);
        Ok(self[start.min(end) as usize..end as usize].to_vec())
    }
}
