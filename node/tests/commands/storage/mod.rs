//! End-to-end tests of backup and restore, blob loss, wrapping keys and `heliograph verify`.

mod backup;
mod backup_verify;
mod garage;
mod lost_blobs;
mod verify;
mod wrapping_key;
