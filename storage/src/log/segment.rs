//! The files of an open log.

use std::sync::Arc;

use super::{disk::DiskFile, format::CrcChain, sync_watermark::SyncedOffset};

/// A segment file.
#[derive(Clone)]
pub(super) struct Segment {
    /// The file, which stays readable as long as somebody holds it.
    pub(super) file: Arc<dyn DiskFile>,
    /// How much of it is log.
    pub(super) bytes: u64,
}

/// The segment that is written to.
pub(super) struct ActiveSegment {
    pub(super) sequence: u64,
    pub(super) epoch: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) chain: CrcChain,
    /// Where the next record goes.
    pub(super) end: u64,
    /// Up to where the file is durable.
    pub(super) synced: u64,
}

impl ActiveSegment {
    /// What is to be noted of it.
    pub(super) fn synced_offset(&self) -> SyncedOffset {
        let bytes = u32::try_from(self.synced).expect("segments are below 4 GiB");
        SyncedOffset { sequence: self.sequence, seed: self.chain.seed, bytes }
    }
}
