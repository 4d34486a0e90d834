//! Appends values to value files. One commit uses a writer at a time.

use std::{fs::OpenOptions, io, path::Path, sync::Arc};

use super::{
    ValueLog, ValuePointer,
    format::{put_file_header, put_record},
};
use crate::{
    Error,
    error::{io_error, sync_dir},
    state::disk_file::DiskFile,
};

/// Size of each write to a value file, large enough to make system call overhead negligible.
const WRITE_BUFFER_BYTES: usize = 1024 * 1024;

/// Function that creates a value file. Tests replace it to inject failures.
pub(crate) type CreateFileFn = Box<dyn Fn(&Path) -> io::Result<Box<dyn DiskFile>> + Send>;

/// Appends values to the active value file and rotates it when full. After an error, the store must
/// reject further commits.
pub(crate) struct ValueLogWriter {
    files: Arc<ValueLog>,
    pub(crate) create_file: CreateFileFn,
    /// File size at which the writer starts a new file.
    pub(crate) max_file_bytes: u64,
    active: Option<ActiveFile>,
}

/// The value file that is being appended to.
struct ActiveFile {
    file_id: u32,
    file: Box<dyn DiskFile>,
    /// Bytes written to the file, excluding the buffer.
    written: u64,
    buffer: Vec<u8>,
    is_synced: bool,
}

impl ValueLogWriter {
    /// Creates a writer that adds new files to `files`.
    pub(crate) fn new(files: Arc<ValueLog>, max_file_bytes: u64) -> Self {
        let create_file = Box::new(|path: &Path| -> io::Result<Box<dyn DiskFile>> {
            let file = OpenOptions::new().write(true).create_new(true).open(path)?;
            Ok(Box::new(file))
        });
        Self { files, create_file, max_file_bytes, active: None }
    }

    /// Returns the id of the file that is being appended to, if any.
    pub(crate) fn active(&self) -> Option<u32> {
        self.active.as_ref().map(|active| active.file_id)
    }

    /// Appends an encoded value to the current value file, and returns a pointer to it. The caller
    /// must not commit the pointer to the database until [`Self::sync`] succeeds.
    pub(crate) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<ValuePointer, Error> {
        if self.active.as_ref().is_none_or(|active| active.end() >= self.max_file_bytes) {
            self.rotate()?;
        }
        let active = self.active.as_mut().expect("an active file was created above");
        let start = active.end();
        let value_offset = start + put_record(key, value, &mut active.buffer) as u64;
        let offset = u32::try_from(value_offset).expect("value files are far smaller than 4 GiB");
        let pointer = ValuePointer { file_id: active.file_id, offset, bytes: value.len() as u32 };
        if active.buffer.len() >= WRITE_BUFFER_BYTES {
            active.flush_buffer(&self.files)?;
        }
        Ok(pointer)
    }

    /// Syncs the value file that is being written, and creates a new file for later values.
    fn rotate(&mut self) -> Result<(), Error> {
        self.sync()?;
        let file_id = self.files.next_file_id();
        let path = self.files.path(file_id);
        let file = (self.create_file)(&path).map_err(|error| io_error("create", &path, error))?;
        sync_dir(self.files.dir())?;
        self.files.add(file_id);
        let mut buffer = Vec::new();
        put_file_header(file_id, &mut buffer);
        self.active = Some(ActiveFile { file_id, file, written: 0, buffer, is_synced: false });
        Ok(())
    }

    /// Flushes and syncs all appended values.
    pub(crate) fn sync(&mut self) -> Result<(), Error> {
        let Some(active) = &mut self.active else { return Ok(()) };
        active.flush_buffer(&self.files)?;
        if !active.is_synced {
            let result = active.file.sync_data();
            let path = || self.files.path(active.file_id);
            result.map_err(|error| io_error("fdatasync", &path(), error))?;
            active.is_synced = true;
            // Free the write buffer, so that the writer holds no memory until the next commit.
            active.buffer = Vec::new();
        }
        Ok(())
    }
}

impl ActiveFile {
    /// Returns the file offset of the next record.
    fn end(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    fn flush_buffer(&mut self, files: &ValueLog) -> Result<(), Error> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.is_synced = false;
        let result = self.file.write_all_at(&self.buffer, self.written);
        result.map_err(|error| io_error("write", &files.path(self.file_id), error))?;
        self.written = self.end();
        self.buffer.clear();
        files.set_file_bytes(self.file_id, self.written);
        Ok(())
    }
}
