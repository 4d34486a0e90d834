//! The deduplication table, which remembers the ids of recently accepted messages.
//!
//! Entries are grouped into *buckets*, in the order in which their messages were accepted. Each
//! bucket covers a limited time span and holds a limited number of entries. A bucket is stored as
//! one row, and all its entries are removed together. A hash index finds an entry by its
//! fingerprint, which is a hash of the recipient and the message id.
//!
//! The table depends only on the applied commands. All replicas therefore hold the same buckets, no
//! matter when they write or load the table.

use std::collections::VecDeque;

use hashbrown::HashTable;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{
        RemovalReason, ShardConfig,
        rows::{self, layout},
    },
    model::Priority,
};

/// Number of bits that hold an entry's offset within its bucket (group of deduplication entries).
/// An entry's location is one integer: the low bits are this offset, and the high bits are the
/// bucket's number.
const OFFSET_BITS: u32 = 10;
/// Maximum number of deduplication entries in one bucket, which is a group of entries that is
/// stored as one row. An encoded entry takes at most 56 bytes, so the row stays below 64 KiB.
const MAX_BUCKET_ENTRIES: usize = 1 << OFFSET_BITS;
/// Minimum number of buckets (groups of entries) into which the deduplication window is divided.
/// All entries in a bucket expire together, so using many buckets makes entries expire gradually.
const BUCKETS_PER_WINDOW: u64 = 60;
/// Number of rows to read per scan when the deduplication table is loaded. Each row holds one
/// bucket of entries, so a scan reads up to 1 MiB.
const LOAD_PAGE_BUCKETS: usize = 16;

/// The delivery status of a message in the deduplication table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub(crate) enum DedupStatus {
    /// The message is still in its mailbox.
    Pending,
    /// The recipient acknowledged the message.
    Acknowledged,
    /// The message's TTL passed.
    Expired,
    /// The sender canceled the message.
    Cancelled,
}

impl From<DedupStatus> for u8 {
    fn from(status: DedupStatus) -> Self {
        match status {
            DedupStatus::Pending => 0,
            DedupStatus::Acknowledged => 1,
            DedupStatus::Expired => 2,
            DedupStatus::Cancelled => 3,
        }
    }
}

impl TryFrom<u8> for DedupStatus {
    type Error = &'static str;
    fn try_from(status: u8) -> Result<Self, Self::Error> {
        match status {
            0 => Ok(Self::Pending),
            1 => Ok(Self::Acknowledged),
            2 => Ok(Self::Expired),
            3 => Ok(Self::Cancelled),
            _ => {
                Err("the code for a message's status in the deduplication table must be between 0 \
                 and 3")
            }
        }
    }
}

impl DedupStatus {
    /// Returns the reason why the message was removed, or `None` if it is still pending.
    pub(crate) fn removal_reason(self) -> Option<RemovalReason> {
        match self {
            Self::Pending => None,
            Self::Acknowledged => Some(RemovalReason::Acknowledged),
            Self::Expired => Some(RemovalReason::Expired),
            Self::Cancelled => Some(RemovalReason::Cancelled),
        }
    }
}

impl From<RemovalReason> for DedupStatus {
    fn from(reason: RemovalReason) -> Self {
        match reason {
            RemovalReason::Acknowledged => Self::Acknowledged,
            RemovalReason::Expired => Self::Expired,
            RemovalReason::Cancelled => Self::Cancelled,
        }
    }
}

/// The deduplication record of one accepted message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DedupEntry {
    /// A keyed hash of the message's recipient and message id.
    pub(crate) fingerprint: u128,
    /// A keyed hash that identifies the message's sender.
    pub(crate) sender: u64,
    /// A keyed hash of the message's content.
    pub(crate) content: u64,
    /// The sequence number assigned to the message.
    pub(crate) seq: u64,
    /// Time at which the message was accepted, in milliseconds since the start time of the bucket
    /// that holds this entry.
    offset_ms: u32,
    /// The message's priority.
    pub(crate) priority: Priority,
    /// Whether the message is still pending, or why it was removed.
    pub(crate) status: DedupStatus,
    /// The number that the message had in its connection's send order when it was accepted. See
    /// [`crate::machine::SendOrder`].
    send_number: u16,
}

/// An entry that was found in the deduplication table, together with the time at which its message
/// was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DedupMatch {
    /// The entry that was found in the deduplication table.
    pub(crate) entry: DedupEntry,
    /// Shard time at which the message was accepted, in milliseconds since the Unix epoch.
    pub(crate) accepted_ms: u64,
}

#[derive(Debug, PartialEq, Eq)]
struct Bucket {
    start_ms: u64,
    entries: Vec<DedupEntry>,
    dirty: bool,
}

impl Bucket {
    fn last_ms(&self) -> u64 {
        self.start_ms + self.entries.last().map_or(0, |entry| u64::from(entry.offset_ms))
    }
}

#[derive(Serialize, Deserialize)]
struct BucketRow {
    start_ms: u64,
    entries: Vec<DedupEntry>,
}

/// A shard's table of recently accepted message ids, used to detect duplicates.
#[derive(Debug)]
pub(crate) struct DedupTable {
    window_ms: u64,
    max_entries: usize,
    max_bucket_entries: usize,
    buckets: VecDeque<Bucket>,
    /// The number of the next bucket to create. The last bucket in `buckets` has the preceding
    /// number.
    next_bucket: u64,
    len: usize,
    /// A hash index that maps a message's fingerprint (a hash of its recipient and id) to the
    /// location of its entry in `buckets`.
    index: HashTable<u64>,
}

impl DedupTable {
    pub(crate) fn load(
        source: &(impl RowsRead + ?Sized),
        config: &ShardConfig,
        next_bucket: u64,
    ) -> Result<Self, storage::Error> {
        let mut dedup = Self {
            window_ms: config.dedup_window_ms,
            max_entries: config.max_dedup_entries.max(1),
            max_bucket_entries: (config.max_dedup_entries / 64).clamp(1, MAX_BUCKET_ENTRIES),
            buckets: VecDeque::new(),
            next_bucket,
            len: 0,
            index: HashTable::new(),
        };
        let mut from = layout::dedup(0).to_vec();
        loop {
            let page = source.scan(&from, &layout::dedup_end(), LOAD_PAGE_BUCKETS)?;
            for (key, value) in &page {
                let number = layout::parse_dedup_bucket(key)
                    .ok_or(rows::corruption("deduplication bucket key"))?;
                dedup.load_bucket(number, rows::decode(value)?)?;
            }
            match page.last() {
                Some((key, _)) if page.len() == LOAD_PAGE_BUCKETS => {
                    from = [key.as_ref(), &[0]].concat();
                }
                _ => break,
            }
        }
        if !dedup.buckets.is_empty() && dedup.next_bucket != next_bucket {
            return Err(rows::corruption(
                "the stored rows of the deduplication table do not match the table's stored \
                 bucket counter",
            ));
        }
        Ok(dedup)
    }

    fn load_bucket(&mut self, number: u64, row: BucketRow) -> Result<(), storage::Error> {
        if self.buckets.is_empty() {
            self.next_bucket = number;
        }
        if number != self.next_bucket || row.entries.len() > MAX_BUCKET_ENTRIES {
            return Err(rows::corruption("deduplication bucket"));
        }
        self.next_bucket += 1;
        let count = row.entries.len();
        self.buckets.push_back(Bucket {
            start_ms: row.start_ms,
            entries: row.entries,
            dirty: false,
        });
        for offset in 0..count {
            self.index_entry(number << OFFSET_BITS | offset as u64);
        }
        self.len += count;
        Ok(())
    }

    /// Returns the number that the next bucket (group of deduplication entries) will get. The
    /// caller must store this number whenever the buckets are stored.
    pub(crate) fn next_bucket(&self) -> u64 {
        self.next_bucket
    }

    /// Returns the number of entries in the deduplication table.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the deduplication entries for a `fingerprint` (a hash of the recipient and message
    /// id), oldest first. Entries that are older than the deduplication window are left out.
    pub(crate) fn lookup(&self, fingerprint: u128, now_ms: u64) -> Vec<DedupMatch> {
        let mut locations: Vec<u64> = self
            .index
            .iter_hash(hash(fingerprint))
            .copied()
            .filter(|location| self.entry(*location).fingerprint == fingerprint)
            .collect();
        locations.sort_unstable();
        let found = locations.into_iter().map(|location| {
            let entry = *self.entry(location);
            let start_ms = self.buckets[self.bucket_index(location)].start_ms;
            DedupMatch { entry, accepted_ms: start_ms + u64::from(entry.offset_ms) }
        });
        found.filter(|found| now_ms < found.accepted_ms.saturating_add(self.window_ms)).collect()
    }

    /// Records an accepted message and returns the entry's location. If the table is full, the
    /// oldest bucket is evicted first.
    pub(crate) fn insert(
        &mut self,
        new: NewDedupEntry,
        now_ms: u64,
        target: &mut (impl RowsWrite + ?Sized),
    ) -> u64 {
        while self.len >= self.max_entries {
            self.evict_oldest_bucket(target);
        }
        let span_ms = (self.window_ms / BUCKETS_PER_WINDOW).clamp(1, u64::from(u32::MAX));
        let is_full = self.buckets.back().is_none_or(|bucket| {
            bucket.entries.len() >= self.max_bucket_entries || now_ms - bucket.start_ms >= span_ms
        });
        if is_full {
            self.buckets.push_back(Bucket { start_ms: now_ms, entries: Vec::new(), dirty: true });
            self.next_bucket += 1;
        }
        let bucket = self.buckets.back_mut().expect("a bucket exists or was just created");
        let offset_ms =
            u32::try_from(now_ms - bucket.start_ms).expect("a bucket's time span fits in u32");
        bucket.entries.push(DedupEntry {
            fingerprint: new.fingerprint,
            sender: new.sender,
            content: new.content,
            seq: new.seq,
            offset_ms,
            priority: new.priority,
            status: DedupStatus::Pending,
            send_number: new.send_number,
        });
        bucket.dirty = true;
        let offset = bucket.entries.len() - 1;
        self.len += 1;
        let location = (self.next_bucket - 1) << OFFSET_BITS | offset as u64;
        self.index_entry(location);
        location
    }

    /// Updates a message's status in the deduplication table. Does nothing if the message's entry
    /// has already been removed.
    ///
    /// Pass the entry's `location` if it is known. This avoids a lookup in the hash index, which is
    /// slow because it usually misses the CPU caches.
    pub(crate) fn set_status(
        &mut self,
        (fingerprint, location): (u128, Option<u64>),
        position: (Priority, u64),
        status: DedupStatus,
    ) {
        let location = match location {
            Some(location) => (location >> OFFSET_BITS >= self.first_bucket()).then_some(location),
            None => self.locate(fingerprint, |entry| (entry.priority, entry.seq) == position),
        };
        if let Some(location) = location {
            self.update(location, |entry| entry.status = status);
        }
    }

    /// Returns `true` if the given message had the number `send_number` within its connection when
    /// it was accepted. The message is identified by `fingerprint` and `sender`.
    pub(crate) fn has_send_number(&self, fingerprint: u128, sender: u64, send_number: u16) -> bool {
        self.locate(fingerprint, |entry| entry.sender == sender && entry.send_number == send_number)
            .is_some()
    }

    /// Removes old entries from the deduplication table. A bucket (group of entries) is removed
    /// once all of its entries are older than the deduplication window.
    pub(crate) fn expire(&mut self, now_ms: u64, target: &mut (impl RowsWrite + ?Sized)) {
        while let Some(bucket) = self.buckets.front()
            && bucket.last_ms().saturating_add(self.window_ms) <= now_ms
        {
            self.evict_oldest_bucket(target);
        }
    }

    /// Writes the buckets that changed since the last flush.
    pub(crate) fn flush(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        let first = self.first_bucket();
        for (number, bucket) in (first..).zip(&mut self.buckets).filter(|(_, bucket)| bucket.dirty)
        {
            let row = BucketRow {
                start_ms: bucket.start_ms,
                entries: std::mem::take(&mut bucket.entries),
            };
            let value = rows::encode(&row, 16 + row.entries.len() * 56);
            target.put(&layout::dedup(number), value);
            bucket.entries = row.entries;
            bucket.dirty = false;
        }
    }

    fn evict_oldest_bucket(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        let number = self.first_bucket();
        let Some(bucket) = self.buckets.front() else { return };
        for (offset, entry) in bucket.entries.iter().enumerate() {
            let location = number << OFFSET_BITS | offset as u64;
            let found =
                self.index.find_entry(hash(entry.fingerprint), |candidate| *candidate == location);
            found.expect("every entry is in the index").remove();
        }
        self.len -= bucket.entries.len();
        self.buckets.pop_front();
        target.delete(&layout::dedup(number));
    }

    fn first_bucket(&self) -> u64 {
        self.next_bucket - self.buckets.len() as u64
    }

    fn bucket_index(&self, location: u64) -> usize {
        usize::try_from((location >> OFFSET_BITS) - self.first_bucket())
            .expect("the bucket count fits in usize")
    }

    fn entry(&self, location: u64) -> &DedupEntry {
        &self.buckets[self.bucket_index(location)].entries[offset(location)]
    }

    fn locate(&self, fingerprint: u128, predicate: impl Fn(&DedupEntry) -> bool) -> Option<u64> {
        self.index.iter_hash(hash(fingerprint)).copied().find(|location| {
            let entry = self.entry(*location);
            entry.fingerprint == fingerprint && predicate(entry)
        })
    }

    fn update(&mut self, location: u64, update: impl FnOnce(&mut DedupEntry)) {
        let bucket_index = self.bucket_index(location);
        let bucket = &mut self.buckets[bucket_index];
        update(&mut bucket.entries[offset(location)]);
        bucket.dirty = true;
    }

    fn index_entry(&mut self, location: u64) {
        let (buckets, first) = (&self.buckets, self.first_bucket());
        let fingerprint = |location: &u64| {
            let bucket_index = usize::try_from((location >> OFFSET_BITS) - first)
                .expect("the bucket count fits in usize");
            hash(buckets[bucket_index].entries[offset(*location)].fingerprint)
        };
        self.index.insert_unique(fingerprint(&location), location, fingerprint);
    }
}

/// The fields of a new entry for [`DedupTable::insert`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewDedupEntry {
    pub(crate) fingerprint: u128,
    pub(crate) sender: u64,
    pub(crate) content: u64,
    pub(crate) priority: Priority,
    pub(crate) seq: u64,
    pub(crate) send_number: u16,
}

/// Returns the lower 64 bits of a message's fingerprint, for use in the hash index. A fingerprint
/// is already a keyed hash, so it does not need to be hashed again.
fn hash(fingerprint: u128) -> u64 {
    fingerprint as u64
}

fn offset(location: u64) -> usize {
    (location & ((1 << OFFSET_BITS) - 1)) as usize
}
