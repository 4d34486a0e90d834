//! TODO: describe this module.

mod backup;
mod lost_blobs;
mod verify;
