//! Writes a snapshot from rows that are in no state store.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    engine::{Pinning, SnapshotEngine, SnapshotInfo},
    rows::RowWriter,
};
use crate::{Error, GroupId};

/// An unfinished snapshot. Dropping it deletes the file. All methods block.
#[derive(derive_more::Debug)]
#[debug("SnapshotBuilder {{ group: {group:?}, .. }}")]
pub struct SnapshotBuilder {
    engine: Arc<SnapshotEngine>,
    writer: RowWriter,
    group: GroupId,
    applied: Bytes,
}

impl SnapshotBuilder {
    pub(super) fn new(
        engine: &Arc<SnapshotEngine>,
        group: GroupId,
        applied: Bytes,
    ) -> Result<Self, Error> {
        let writer = RowWriter::new(engine.create_writer()?, group, &applied)?;
        Ok(Self { engine: Arc::clone(engine), writer, group, applied })
    }

    /// Appends a row. Keys must ascend, or readers report the snapshot as corrupt.
    pub fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.writer.write_row(key, value)
    }

    /// Makes the snapshot durable, and the current snapshot of its group.
    pub fn finish(self) -> Result<SnapshotInfo, Error> {
        let finished = self.writer.finish()?.finish()?;
        self.engine.publish(finished, self.group, self.applied, Pinning::Unpinned)
    }
}
