//! Reads the rows that the shards of a stopped node have checkpointed, without replaying its log.

use std::{collections::BTreeSet, path::Path};

use bytes::Bytes;
use heliograph_storage::{
    GroupId, GroupState, Keyring, RowsRead as _, SledConfig, SledStore, WrappingKeys,
};

/// Maximum number of rows of a shard. A fixture has about a thousand.
const MAX_ROWS: usize = 100_000;

/// The keys and values of all shards.
pub(super) struct Checkpoint(Vec<(Bytes, Bytes)>);

impl Checkpoint {
    /// Opening the state store changes it, so the node must not use `data_dir` afterward.
    pub(super) fn read(data_dir: &Path, shards: u32) -> Self {
        let entropy = Box::new(|bytes: &mut [u8]| getrandom::fill(bytes).unwrap());
        let keys = Keyring::inspect(&data_dir.join("keys"), WrappingKeys::default(), entropy);
        let (state, config) = (data_dir.join("state"), SledConfig::default());
        let (store, _) = SledStore::open_encrypted(&state, config, &keys.unwrap()).unwrap();
        let read = |group| {
            let state = GroupState::open(store.clone(), GroupId(group)).unwrap();
            state.read().scan(&[0], &[0xff; 3], MAX_ROWS).unwrap()
        };
        Self((1..=shards).flat_map(read).collect())
    }

    /// Returns the key and the value of each row.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(key, value)| (&key[..], &value[..]))
    }

    /// Returns the kinds of the entities that have a data row. The key of such a row is the slot,
    /// the byte 7, the kind, the length of the entity's key, that key, the byte 1 and the row's
    /// key.
    pub(super) fn entity_kinds(&self) -> BTreeSet<u16> {
        let kind = |(key, _): &(Bytes, Bytes)| match key[..] {
            [0xff, 0xff, ..] => None,
            [_, _, 7, high, low, length, ref rest @ ..] if rest[usize::from(length)] == 1 => {
                Some(u16::from_be_bytes([high, low]))
            }
            _ => None,
        };
        self.0.iter().filter_map(kind).collect()
    }

    /// Returns `true` if the value of a row contains `text`.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.0.iter().any(|(_, value)| value.windows(text.len()).any(|it| it == text.as_bytes()))
    }
}
