//! The file operations that make a checkpoint durable, behind a trait so that tests can inject
//! failures.

use std::{fs::File, io, os::unix::fs::FileExt};

/// A file that supports positional writes and syncs.
pub(crate) trait DiskFile: Send + Sync {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Waits until the file's data and length are on disk.
    fn sync_data(&self) -> io::Result<()>;
}

impl DiskFile for File {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }
}
