//! The value log: append-only files that store pages and large values outside sled.
//!
//! A row stores a pointer in place of its value. A file is appended to until it is full, and is
//! deleted once nothing points into it. Values are synced before they are referenced, so a torn
//! write at the end of a file is never referenced. Each process creates new files and only reads
//! those from earlier runs. See `docs/design/storage.md#value-files` for the rationale.

mod files;
mod format;
mod usage;
mod writer;

pub(super) use files::ValueLog;
pub(super) use format::ValuePointer;
pub(super) use usage::FileUsage;
#[cfg(test)]
pub(super) use writer::CreateFileFn;
pub(super) use writer::ValueLogWriter;
