//! Checks that the current binary serves the data that earlier releases have stored.
//!
//! The files in `fixtures/format-N` come from the binary of that format, and are never regenerated.

mod backup_format;
mod checkpoint;
mod data_dir;
mod fixture_node;
mod format1;
mod format2;
mod ledger;
mod new_writes;
mod replay;
mod workload;
mod writer;
