//! Reads the records that may match a query's filter. They come from one author's records, one
//! tag's list of records, one inbox, or one shard's index.
//!
//! Records are read either newest first or in the order in which they were stored. The caller must
//! still match each record against the full filter.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{
        EntityKind, RowRange, Transaction, TxnError,
        index::{self, INDEX_KIND},
    },
    model::EntityKey,
};
use heliograph_mosaic_wire::{Filter, FilterElement, Kind, PublicKey, Tags, Timestamp};

use super::rows::{
    ArrivalRow, AuthorKey, CountersRow, INBOX, MarkerRow, RecordPosition, RecordRow, arrival_key,
    ephemeral_key, inbox_tag_prefix, is_public_kind, kind_prefix, record_key, signer_prefix,
    tag_hash,
};

/// If a filter lists exact timestamps, reading one page of records looks up at most this many of
/// them.
const MAX_TIMESTAMPS_PER_PAGE: usize = 32;
/// Scanning this many key ranges counts as one read toward a client's rate limit.
const RANGES_PER_READ: usize = 8;
/// Number of newly stored records that a subscription reads at once from an author or a tag.
const ARRIVAL_PAGE_SIZE: usize = 16;
/// Number of entries that a subscription reads at once from a shard's feed of new records. The
/// number is large because most entries do not match the subscription's filter.
pub(crate) const FEED_PAGE_SIZE: usize = 256;

/// An ordered list of stored records, each as its sort key and its row.
pub(crate) type RecordRows = Vec<(RecordPosition, RecordRow)>;

/// The ranges of row keys that must be scanned to find the records that may match a query's filter.
pub(crate) struct ScanPlan {
    /// The ranges of record sort keys to scan, computed from the filter's conditions on creation
    /// time. Both ends of each range are inclusive. The range with the newest records comes first.
    spans: Vec<(RecordPosition, RecordPosition)>,
    has_exact_timestamps: bool,
    kinds: Option<BTreeSet<Kind>>,
    signers: Option<BTreeSet<PublicKey>>,
    /// The hashes of the tags in the filter's first list of included tags.
    tag_hashes: Option<BTreeSet<u64>>,
}

impl ScanPlan {
    pub(crate) fn from_filter(filter: &Filter) -> Self {
        let (mut since, mut until) = (Timestamp(0), Timestamp::MAX);
        let (mut kinds, mut signers, mut timestamps) = (None, None, None);
        for element in filter.elements() {
            match element {
                FilterElement::Since(time) => since = *time,
                FilterElement::Until(time) => until = *time,
                FilterElement::Kinds(values) => kinds = Some(values.iter().copied().collect()),
                FilterElement::Signers(values) => signers = Some(values.iter().copied().collect()),
                FilterElement::Timestamps(values) => timestamps = Some(BTreeSet::from_iter(values)),
                _ => {}
            }
        }
        let span =
            |until, since| (RecordPosition::first_until(until), RecordPosition::last_since(since));
        let spans = match &timestamps {
            Some(timestamps) => timestamps.iter().rev().map(|time| span(**time, **time)).collect(),
            None => vec![span(until, since)],
        };
        let tag_hashes = included_tags(filter).map(|tags| tags.map(tag_hash).collect());
        Self { spans, has_exact_timestamps: timestamps.is_some(), kinds, signers, tag_hashes }
    }

    /// Returns `true` if the filter lists exact timestamps, kinds or signers. The matching records
    /// can then be found without scanning a shard's whole index.
    pub(crate) fn is_selective(&self) -> bool {
        self.has_exact_timestamps || self.kinds.is_some() || self.signers.is_some()
    }

    /// Returns the signing keys that the filter lists. A record matches only if one of these keys
    /// signed it. Returns `None` if the filter does not restrict the signer.
    pub(crate) fn signers(&self) -> Option<&BTreeSet<PublicKey>> {
        self.signers.as_ref()
    }

    /// Returns the memory of the time ranges, which are 12 times as large as a filter's timestamps.
    pub(crate) fn heap_bytes(&self) -> usize {
        size_of_val(&self.spans[..])
    }

    /// Returns the cost of scanning one page of records, as a number of reads for the client's rate
    /// limit.
    pub(crate) fn read_cost(&self, source: EntityKind) -> usize {
        1 + self.max_ranges(source) / RANGES_PER_READ
    }

    /// Returns an upper bound on the number of key ranges that are scanned for one page.
    pub(crate) fn max_ranges(&self, source: EntityKind) -> usize {
        let prefix_count = match &self.tag_hashes {
            Some(hashes) if source == INBOX => 2 * hashes.len(),
            _ => self.kinds.iter().flatten().count() + self.signers.iter().flatten().count(),
        };
        prefix_count + self.spans.len().min(MAX_TIMESTAMPS_PER_PAGE)
    }

    /// Reads one page of up to `limit` records, starting behind the sort key `after`. Returns the
    /// records and the sort key to pass as `after` for the next page. That key is `None` on the
    /// last page.
    pub(crate) fn read_page(
        &self,
        txn: &mut Transaction<'_>,
        after: Option<RecordPosition>,
        limit: usize,
    ) -> Result<(RecordRows, Option<RecordPosition>), TxnError> {
        let remaining = &self.spans[self.spans.partition_point(|(_, last)| Some(*last) <= after)..];
        let (spans, deferred) = remaining.split_at(remaining.len().min(MAX_TIMESTAMPS_PER_PAGE));
        let is_index = txn.entity().kind == INDEX_KIND;
        let prefixes = self.key_prefixes(txn.entity().kind);
        // If the filter lists exact timestamps, read at most 4 rows per timestamp. Reading more
        // would be wasteful, because rows are large and records rarely share a timestamp.
        let limit = if self.has_exact_timestamps { limit.min(4) } else { limit };
        let ranges = |prefix: &[u8]| -> Vec<_> {
            spans.iter().map(|span| Self::key_range(prefix, span, after, limit)).collect()
        };
        let ranges = match &prefixes {
            Some(prefixes) => prefixes.iter().flat_map(|prefix| ranges(prefix)).collect(),
            None => ranges(b"r"),
        };
        let (records, last) = if is_index {
            let (entries, last) = merge_first(index::entries(txn, &ranges)?, limit);
            let to_row = |(position, index::IndexEntry { seq, entity })| {
                Ok((position, reference_row(seq, &entity)?))
            };
            (entries.into_iter().map(to_row).collect::<Result<_, TxnError>>()?, last)
        } else if prefixes.is_some() {
            let (markers, last) = merge_first(txn.scan_ranges::<MarkerRow>(&ranges)?, limit);
            let keys = markers.iter().map(|(position, _)| (*position, record_key(position)));
            (load_rows(txn, keys)?, last)
        } else {
            merge_first(txn.scan_ranges::<RecordRow>(&ranges)?, limit)
        };
        Ok((records, last.or(deferred.first().and(spans.last()).map(|(_, last)| *last))))
    }

    /// Reads one page of records in the order in which they were stored, starting at sequence
    /// number `from_seq`. Returns the records and the sequence number at which the next page
    /// starts.
    ///
    /// Returns `None` if `from_seq` is too old, because the shard has already discarded that entry
    /// from its feed of new records.
    pub(crate) fn read_arrivals(
        &self,
        txn: &mut Transaction<'_>,
        from_seq: u64,
    ) -> Result<Option<(RecordRows, u64)>, TxnError> {
        if txn.entity().kind == INDEX_KIND {
            let Some(feed) = index::feed(txn, from_seq, FEED_PAGE_SIZE)? else { return Ok(None) };
            let matching = feed.iter().filter_map(|feed| {
                let position = self.match_feed_entry(&feed.payload)?;
                Some(reference_row(feed.seq, &feed.entity).map(|row| (position, row)))
            });
            return Ok(Some((matching.collect::<Result<_, _>>()?, from_seq + feed.len() as u64)));
        }
        let (from, to) = (arrival_key(from_seq), arrival_key(u64::MAX));
        let arrivals = txn.scan::<ArrivalRow>(from, to, ARRIVAL_PAGE_SIZE)?;
        let last = arrivals.last().and_then(|(key, _)| key.last_chunk().copied());
        let next_seq = last.map_or(from_seq, |last| u64::from_be_bytes(last) + 1);
        let matching = arrivals.iter().filter(|(_, it)| self.matches(Kind(it.kind), it.position));
        let keys = matching.map(|(_, it)| match it.is_ephemeral {
            true => (it.position, ephemeral_key(&it.position.id())),
            false => (it.position, record_key(&it.position)),
        });
        Ok(Some((load_rows(txn, keys)?, next_seq)))
    }

    /// Returns the key prefixes to scan for the filter: one for each signer, tag or kind that it
    /// names. Returns `None` if the list of all records must be scanned instead.
    fn key_prefixes(&self, source: EntityKind) -> Option<Vec<Vec<u8>>> {
        match (source, &self.signers, &self.tag_hashes) {
            _ if self.has_exact_timestamps => None,
            (INDEX_KIND, Some(signers), _) => Some(signers.iter().map(signer_prefix).collect()),
            (INBOX, _, Some(hashes)) => {
                let classes = match &self.kinds {
                    Some(kinds) => kinds.iter().copied().map(is_public_kind).collect(),
                    None => BTreeSet::from([false, true]),
                };
                let prefixes = classes.into_iter().flat_map(|is_public| {
                    hashes.iter().map(move |hash| inbox_tag_prefix(*hash, is_public))
                });
                Some(prefixes.collect())
            }
            _ => Some(self.kinds.as_ref()?.iter().copied().map(kind_prefix).collect()),
        }
    }

    fn key_range(
        prefix: &[u8],
        (first, last): &(RecordPosition, RecordPosition),
        after: Option<RecordPosition>,
        limit: usize,
    ) -> RowRange {
        let key_after = |position: &RecordPosition| [prefix, &position.0, &[0]].concat();
        let after = after.filter(|after| after >= first);
        let from = after.as_ref().map_or_else(|| first.to_key(prefix), key_after);
        RowRange::new(from, key_after(last), limit)
    }

    fn matches(&self, kind: Kind, position: RecordPosition) -> bool {
        self.kinds.as_ref().is_none_or(|kinds| kinds.contains(&kind))
            && self.spans.iter().any(|(first, last)| (first..=last).contains(&&position))
    }

    /// Parses one entry of a shard's feed of new records. If the record's kind, signer and creation
    /// time match the query's filter, returns the record's sort key.
    fn match_feed_entry(&self, payload: &[u8]) -> Option<RecordPosition> {
        let (kind, rest) = payload.split_first_chunk()?;
        let (signer, position) = rest.split_last_chunk()?;
        let matches_signer =
            |keys: &BTreeSet<_>| signer.try_into().is_ok_and(|key| keys.contains(&PublicKey(key)));
        let position = RecordPosition(*position);
        let is_match = self.signers().is_none_or(matches_signer)
            && self.matches(Kind(u64::from_be_bytes(*kind)), position);
        is_match.then_some(position)
    }
}

/// Returns the filter's first list of included tags.
pub(crate) fn included_tags(filter: &Filter) -> Option<Tags<'_>> {
    filter.elements().iter().find_map(|element| match element {
        FilterElement::IncludedTags(tags) => Tags::parse(tags).ok(),
        _ => None,
    })
}

/// Returns the sequence number that the next stored record will get in this list of records. The
/// list belongs to an author, a tag or a shard's index.
pub(crate) fn next_seq(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    match txn.entity().kind {
        INDEX_KIND => index::next_seq(txn),
        _ => Ok(txn.get::<CountersRow>("")?.unwrap_or_default().next_seq),
    }
}

/// Merges records from several key ranges by sort key, and returns the first `limit`. If more
/// records may follow, also returns the last sort key as the cursor for the next page.
fn merge_first<T>(
    entries: Vec<(Bytes, T)>,
    limit: usize,
) -> (Vec<(RecordPosition, T)>, Option<RecordPosition>) {
    let positioned = entries
        .into_iter()
        .filter_map(|(key, value)| Some((RecordPosition::from_key(&key)?, value)));
    let page: Vec<_> = positioned.collect::<BTreeMap<_, _>>().into_iter().take(limit).collect();
    let last = page.get(limit - 1).map(|(position, _)| *position);
    (page, last)
}

/// Loads the record rows with these keys, skipping records that were deleted in the meantime.
fn load_rows(
    txn: &mut Transaction<'_>,
    keys: impl Iterator<Item = (RecordPosition, Vec<u8>)> + Clone,
) -> Result<RecordRows, TxnError> {
    txn.prefetch(keys.clone().map(|(_, key)| RowRange::single(key)))?;
    let mut records = Vec::new();
    for (position, key) in keys {
        records.extend(txn.get::<RecordRow>(key)?.map(|row| (position, row)));
    }
    Ok(records)
}

fn reference_row(seq: u64, author: &EntityKey) -> Result<RecordRow, TxnError> {
    let PublicKey(author) = author.as_str().parse().map_err(|_| TxnError::Malformed)?;
    Ok(RecordRow::reference(seq, AuthorKey(author)))
}
