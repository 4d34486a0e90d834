//! The converted rows of one group, which are kept on disk and can be read back.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_storage::{
    GroupState, MAX_VALUE_BYTES, RowsRead as _, RowsWrite as _, SnapshotInfo, SnapshotStore,
    StateStore,
};
use rmpv::Value;

use super::{
    Result, RowError,
    values::{self, Shape as _},
};

/// Size of the rows that are kept in memory. A larger batch would hardly save disk writes, because
/// nearly all rows arrive in the order of their keys.
const MAX_BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// Number of rows that a scan reads at a time, which is at most 16 MiB.
const PAGE_ROWS: usize = 256;

/// The rows of format 2 that have been written so far.
pub(super) struct Output(GroupState);

impl Output {
    /// Starts the empty replacement of the snapshot `source` in `scratch`.
    pub(super) fn new(scratch: &Arc<dyn StateStore>, source: &SnapshotInfo) -> Result<Self> {
        let state = GroupState::open(Arc::clone(scratch), source.group)?;
        state.write().set_applied(source.applied.clone());
        Ok(Self(state))
    }

    pub(super) fn put(&self, key: &[u8], value: Bytes) -> Result<()> {
        if value.len() > MAX_VALUE_BYTES {
            return Err(RowError::Malformed);
        }
        self.0.write().put(key, value);
        if self.0.memtable_bytes() > MAX_BUFFER_BYTES {
            let rows = self.0.write().freeze().expect("only this thread takes checkpoints");
            self.0.commit(rows)?;
        }
        Ok(())
    }

    /// Stores a row that is the same in both formats.
    pub(super) fn copy(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.put(key, Bytes::copy_from_slice(value))
    }

    pub(super) fn delete(&self, key: &[u8]) {
        self.0.write().delete(key);
    }

    pub(super) fn contains(&self, key: &[u8]) -> Result<bool> {
        Ok(self.0.read().get(key)?.is_some())
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.0.read().get(key)?.map(|row| values::decode(&row)).transpose()
    }

    /// Edits a struct with `count` fields, and keeps its version. Returns `false` if the row does
    /// not exist, which happens while a shard deletes the other half of a split.
    pub(super) fn update(
        &self,
        key: &[u8],
        count: usize,
        edit: impl FnOnce(&mut Vec<Value>) -> Result<()>,
    ) -> Result<bool> {
        let Some(row) = self.0.read().get(key)? else { return Ok(false) };
        let mut value = values::decode(&row)?;
        edit(value.fields(count)?)?;
        self.put(key, values::write(&row[..1], &value).into()).map(|()| true)
    }

    /// Calls `visit` with each row from the key `from` up to, but not including, the key `to`.
    pub(super) fn for_each(
        &self,
        mut from: Vec<u8>,
        to: &[u8],
        mut visit: impl FnMut(Value) -> Result<()>,
    ) -> Result<()> {
        loop {
            let page = self.0.read().scan(&from, to, PAGE_ROWS)?;
            page.iter().try_for_each(|(_, row)| visit(values::decode(row)?))?;
            let Some((last, _)) = page.get(PAGE_ROWS - 1) else { return Ok(()) };
            from = [last, &[0][..]].concat();
        }
    }

    /// Writes the rows to `store` as a snapshot.
    pub(super) fn finish(self, store: &SnapshotStore) -> Result<SnapshotInfo> {
        let rows = self.0.write().freeze().expect("only this thread takes checkpoints");
        Ok(store.write(&self.0, rows)?)
    }
}
