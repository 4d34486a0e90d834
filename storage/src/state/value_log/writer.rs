//! Appends values to files of their own. One commit at a time uses it.

use std::{
    fs::{File, OpenOptions},
    io,
    path::Path,
    sync::Arc,
};

use super::{
    ValueLog, ValuePointer,
    format::{put_file_header, put_record},
};
use crate::{Error, error::io_error, state::disk_file::DiskFile};

/// Moving all of a file takes a fraction of a second.
pub(super) const MAX_FILE_BYTES: u64 = 32 * 1024 * 1024;

/// Written at once: large enough that system calls do not count.
const WRITE_BUFFER_BYTES: usize = 1024 * 1024;

/// Creates files; another one in tests.
pub(crate) type CreateFileFn = Box<dyn Fn(&Path) -> io::Result<Box<dyn DiskFile>> + Send>;

/// See the module. After an error its store takes no commit.
pub(crate) struct ValueLogWriter {
    files: Arc<ValueLog>,
    pub(crate) create_file: CreateFileFn,
    /// A file that has so much begins no further record.
    pub(crate) max_file_bytes: u64,
    active: Option<ActiveFile>,
}

/// The file that is written.
struct ActiveFile {
    file_id: u32,
    file: Box<dyn DiskFile>,
    /// What it holds, without the buffer.
    written: u64,
    buffer: Vec<u8>,
    is_synced: bool,
}

impl ValueLogWriter {
    /// Writes behind `files`.
    pub(crate) fn new(files: Arc<ValueLog>) -> Self {
        let create_file = Box::new(|path: &Path| -> io::Result<Box<dyn DiskFile>> {
            let file = OpenOptions::new().write(true).create_new(true).open(path)?;
            Ok(Box::new(file))
        });
        Self { files, create_file, max_file_bytes: MAX_FILE_BYTES, active: None }
    }

    /// The number of the file that may still grow.
    pub(crate) fn active(&self) -> Option<u32> {
        self.active.as_ref().map(|active| active.file_id)
    }

    /// Writes a value as it is stored; what it answers may be named once [`Self::sync`] is done.
    pub(crate) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<ValuePointer, Error> {
        if self.active.as_ref().is_none_or(|active| active.end() >= self.max_file_bytes) {
            self.rotate()?;
        }
        let active = self.active.as_mut().expect("a file was just begun");
        let start = active.end();
        let value_offset = start + put_record(key, value, &mut active.buffer) as u64;
        let offset = u32::try_from(value_offset).expect("a file is bounded");
        let pointer = ValuePointer { file_id: active.file_id, offset, bytes: value.len() as u32 };
        if active.buffer.len() >= WRITE_BUFFER_BYTES {
            active.flush_buffer(&self.files)?;
        }
        Ok(pointer)
    }

    /// Begins the next file; the one before is on disk then.
    fn rotate(&mut self) -> Result<(), Error> {
        self.sync()?;
        let file_id = self.files.next_file_id();
        let path = self.files.path(file_id);
        let file = (self.create_file)(&path).map_err(|error| io_error("create", &path, error))?;
        let dir = self.files.dir();
        let result = File::open(dir).and_then(|dir| dir.sync_all());
        result.map_err(|error| io_error("fsync", dir, error))?;
        self.files.add(file_id);
        let mut buffer = Vec::new();
        put_file_header(file_id, &mut buffer);
        self.active = Some(ActiveFile { file_id, file, written: 0, buffer, is_synced: false });
        Ok(())
    }

    /// Makes all that was appended durable.
    pub(crate) fn sync(&mut self) -> Result<(), Error> {
        let Some(active) = &mut self.active else { return Ok(()) };
        active.flush_buffer(&self.files)?;
        if !active.is_synced {
            let result = active.file.sync_data();
            let path = || self.files.path(active.file_id);
            result.map_err(|error| io_error("fdatasync", &path(), error))?;
            active.is_synced = true;
            // Nothing is kept between commits.
            active.buffer = Vec::new();
        }
        Ok(())
    }
}

impl ActiveFile {
    /// Where the next record begins.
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
