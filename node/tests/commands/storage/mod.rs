//! End-to-end tests of backup and restore, blob loss, and `heliograph verify`.

mod backup;
mod lost_blobs;
mod verify;
