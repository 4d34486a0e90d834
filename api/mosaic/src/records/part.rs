//! Reading what a filter may ask for, of a user, of a tag, or of a shard's index: the newest first, or as it came. What is
//! found here still has to be held against the filter.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use heliograph_contracts::{
    entities::{
        Rows, Stop, Want,
        index::{self, INDEX},
    },
    model::EntityKey,
};
use heliograph_mosaic_wire::{Element, Filter, Kind, PublicKey, Timestamp};

use super::rows::{
    Arrival, Author, Count, Kept, Mark, Place, arrival, of_kind, passing, record, signed_by,
};

/// Exact times that one page looks at.
const TIMES_MAX: usize = 32;
/// Ranges of rows that count as one look.
const RANGES_A_LOOK: usize = 8;
/// Arrivals that are read together, each with its record; …
const ARRIVALS: usize = 16;
/// … and news of an index, most of which nobody asked for.
pub(crate) const NEWS: usize = 256;

/// Records in their order.
pub(crate) type Records = Vec<(Place, Kept)>;

/// What a filter says of where its records are in a list.
pub(crate) struct Part {
    /// From which place to which, with both; ascending.
    spans: Vec<(Place, Place)>,
    is_exact: bool,
    kinds: Option<BTreeSet<Kind>>,
    signers: Option<BTreeSet<PublicKey>>,
}

impl Part {
    pub(crate) fn of(filter: &Filter) -> Self {
        let (mut since, mut until) = (Timestamp(0), Timestamp::MAX);
        let (mut kinds, mut signers, mut times) = (None, None, None);
        for element in filter.elements() {
            match element {
                Element::Since(time) => since = *time,
                Element::Until(time) => until = *time,
                Element::Kinds(named) => kinds = Some(named.iter().copied().collect()),
                Element::Signers(named) => signers = Some(named.iter().copied().collect()),
                Element::Timestamps(named) => times = Some(BTreeSet::from_iter(named)),
                _ => {}
            }
        }
        let span = |until, since| (Place::until(until), Place::since(since));
        let spans = match &times {
            Some(times) => times.iter().rev().map(|time| span(**time, **time)).collect(),
            None => vec![span(until, since)],
        };
        Self { spans, is_exact: times.is_some(), kinds, signers }
    }

    /// Whether an index has it in fewer places than everywhere.
    pub(crate) fn is_narrow(&self) -> bool {
        self.is_exact || self.kinds.is_some() || self.signers.is_some()
    }

    /// The keys of which one has signed, where that is asked for.
    pub(crate) fn signers(&self) -> Option<&BTreeSet<PublicKey>> {
        self.signers.as_ref()
    }

    /// As how many looks a page counts.
    pub(crate) fn looks(&self) -> usize {
        let lists = self.kinds.iter().flatten().count() + self.signers.iter().flatten().count();
        1 + (lists + self.spans.len().min(TIMES_MAX)) / RANGES_A_LOOK
    }

    /// Its first records behind a place, at most so many, and the place behind which to go on; `None` at the end.
    pub(crate) fn page(
        &self,
        rows: &mut Rows<'_>,
        after: Option<Place>,
        most: usize,
    ) -> Result<(Records, Option<Place>), Stop> {
        let ahead = &self.spans[self.spans.partition_point(|(_, last)| Some(*last) <= after)..];
        let (spans, further) = ahead.split_at(ahead.len().min(TIMES_MAX));
        let is_index = rows.entity().kind == INDEX;
        let lists = self.lists(is_index);
        // Whole records are large, and of one moment there is mostly one.
        let most = if self.is_exact { most.min(4) } else { most };
        let ranges = |list: &[u8]| -> Vec<_> {
            spans.iter().map(|span| Self::range(list, span, after, most)).collect()
        };
        let ranges = match &lists {
            Some(lists) => lists.iter().flat_map(|list| ranges(list)).collect(),
            None => ranges(b"r"),
        };
        let (found, last) = if is_index {
            let (entries, last) = first(index::entries(rows, &ranges)?, most);
            let listed = |(place, index::Entry { number, of })| Ok((place, listed(number, &of)?));
            (entries.into_iter().map(listed).collect::<Result<_, Stop>>()?, last)
        } else if lists.is_some() {
            let (marks, last) = first(rows.scan_each::<Mark>(&ranges)?, most);
            (kept(rows, marks.iter().map(|(place, _)| (*place, record(place))))?, last)
        } else {
            first(rows.scan_each::<Kept>(&ranges)?, most)
        };
        Ok((found, last.or(further.first().and(spans.last()).map(|(_, last)| *last))))
    }

    /// What came as the one of number `from` and later, and the number to go on with. `None` where that is too long ago.
    pub(crate) fn arrivals(
        &self,
        rows: &mut Rows<'_>,
        from: u64,
    ) -> Result<Option<(Records, u64)>, Stop> {
        if rows.entity().kind == INDEX {
            let Some(news) = index::news(rows, from, NEWS)? else { return Ok(None) };
            let wanted = news.iter().filter_map(|news| {
                let place = self.announced(&news.said)?;
                Some(listed(news.number, &news.of).map(|kept| (place, kept)))
            });
            return Ok(Some((wanted.collect::<Result<_, _>>()?, from + news.len() as u64)));
        }
        let came = rows.scan::<Arrival>(arrival(from), arrival(u64::MAX), ARRIVALS)?;
        let last = came.last().and_then(|(key, _)| key.last_chunk().copied());
        let wanted = came.iter().filter(|(_, came)| self.has(Kind(came.kind), came.place));
        let keys = wanted.map(|(_, Arrival { place, is_passing, .. })| {
            (*place, if *is_passing { passing(&place.id()) } else { record(place) })
        });
        Ok(Some((kept(rows, keys)?, last.map_or(from, |last| u64::from_be_bytes(last) + 1))))
    }

    /// The lists that have it all, where there are shorter ones than that of all records.
    fn lists(&self, is_index: bool) -> Option<Vec<Vec<u8>>> {
        match (&self.signers, &self.kinds) {
            _ if self.is_exact => None,
            (Some(signers), _) if is_index => Some(signers.iter().map(signed_by).collect()),
            (_, kinds) => Some(kinds.as_ref()?.iter().copied().map(of_kind).collect()),
        }
    }

    fn range(
        list: &[u8],
        (first, last): &(Place, Place),
        after: Option<Place>,
        most: usize,
    ) -> Want {
        let behind = |place: &Place| [list, &place.0, &[0]].concat();
        let after = after.filter(|after| after >= first);
        Want::range(after.as_ref().map_or_else(|| first.under(list), behind), behind(last), most)
    }

    fn has(&self, kind: Kind, place: Place) -> bool {
        self.kinds.as_ref().is_none_or(|kinds| kinds.contains(&kind))
            && self.spans.iter().any(|(first, last)| (first..=last).contains(&&place))
    }

    /// The place of what an index announced, if that may be wanted.
    fn announced(&self, news: &[u8]) -> Option<Place> {
        let (kind, rest) = news.split_first_chunk()?;
        let (signer, place) = rest.split_last_chunk()?;
        let is_named =
            |keys: &BTreeSet<_>| signer.try_into().is_ok_and(|key| keys.contains(&PublicKey(key)));
        let place = Place(*place);
        let is_wanted =
            self.signers().is_none_or(is_named) && self.has(Kind(u64::from_be_bytes(*kind)), place);
        is_wanted.then_some(place)
    }
}

/// The number of what comes next.
pub(crate) fn next(rows: &mut Rows<'_>) -> Result<u64, Stop> {
    match rows.entity().kind {
        INDEX => index::next(rows),
        _ => Ok(rows.get::<Count>("")?.unwrap_or_default().next),
    }
}

/// The first so many of several lists, and the place of the last where there may be more.
fn first<T>(rows: Vec<(Bytes, T)>, most: usize) -> (Vec<(Place, T)>, Option<Place>) {
    let placed = rows.into_iter().filter_map(|(key, value)| Some((Place::within(&key)?, value)));
    let first: Vec<_> = placed.collect::<BTreeMap<_, _>>().into_iter().take(most).collect();
    let last = first.get(most - 1).map(|(place, _)| *place);
    (first, last)
}

/// The records under these keys. One may have gone since its key was read.
fn kept(
    rows: &mut Rows<'_>,
    keys: impl Iterator<Item = (Place, Vec<u8>)> + Clone,
) -> Result<Records, Stop> {
    rows.prefetch(keys.clone().map(|(_, key)| Want::one(key)))?;
    let mut found = Vec::new();
    for (place, key) in keys {
        found.extend(rows.get::<Kept>(key)?.map(|kept| (place, kept)));
    }
    Ok(found)
}

fn listed(number: u64, author: &EntityKey) -> Result<Kept, Stop> {
    let PublicKey(author) = author.as_str().parse().map_err(|_| Stop::Malformed)?;
    Ok(Kept::listed(number, Author(author)))
}
