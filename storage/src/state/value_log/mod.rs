//! Large values in files of their own, beside sled ([ADR 10](../../../../docs/adr/0010-value-files.md)).
//!
//! A file is appended to until it is full, never changed, and unlinked once no row names a value in
//! it. A row holds where its value stands, in place of the value. A value is synced before a row names
//! it, so a file's end that a crash tore is named by nobody: each process begins files of its own,
//! and what earlier ones left is only read.

mod files;
mod format;
mod gc;
mod usage;
mod writer;

pub(super) use files::ValueLog;
pub(super) use format::ValuePointer;
pub(super) use usage::FileUsage;
#[cfg(test)]
pub(super) use writer::CreateFileFn;
pub(super) use writer::ValueLogWriter;
