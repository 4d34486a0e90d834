//! The size of a table, as a share of the node's memory.

use std::sync::atomic::{AtomicU64, Ordering};

/// The memory that is assumed until [`set_node_memory`] is called. Tests and simulations never call
/// it, so their results do not depend on the machine.
const DEFAULT_NODE_MEMORY: u64 = 1 << 30;

/// A table always has room for this many entries, however little memory the node has.
const MIN_ENTRIES: usize = 16;

static NODE_MEMORY: AtomicU64 = AtomicU64::new(DEFAULT_NODE_MEMORY);

/// Sets the memory of this process, in bytes. Affects only tables that are created afterward.
pub fn set_node_memory(bytes: u64) {
    NODE_MEMORY.store(bytes, Ordering::Relaxed);
}

/// Returns the memory from which tables are sized, in bytes.
pub fn node_memory() -> u64 {
    NODE_MEMORY.load(Ordering::Relaxed)
}

/// The name and the size of a bounded table.
#[derive(Clone, Copy, Debug)]
pub struct TableSpec {
    /// The value of the `table` label in the metrics, such as `api_keys`.
    pub name: &'static str,
    /// The table may use the node's memory divided by this number.
    pub memory_divisor: u64,
    /// The memory that a typical entry uses, in bytes. It includes the key, heap allocations and
    /// the table's overhead, which is about 40 bytes in a [`Cache`](crate::Cache).
    pub entry_bytes: usize,
}

impl TableSpec {
    /// Returns the number of typical entries that fit in the table's share of the memory.
    pub fn capacity(&self) -> usize {
        let entries = node_memory() / self.memory_divisor / self.entry_bytes as u64;
        usize::try_from(entries).unwrap_or(usize::MAX).max(MIN_ENTRIES)
    }
}
