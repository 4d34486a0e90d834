//! Looking for records, the newest first: with certain users, under certain tags, or in the indexes of all shards.

use std::collections::{BTreeSet, VecDeque};

use futures_util::future::try_join_all;
use heliograph_contracts::entities::{EntityId, Rows, index::INDEX};
use heliograph_mosaic_wire::{
    Element, Filter, Matcher, Outcome, QueryId, Readers, Record, Tag, Tags,
};
use heliograph_server::Claim;

use crate::{
    access::Reader,
    connection::Client,
    desk::Desk,
    records::{
        part::Part,
        rows::{AUTHOR, Audience, Content, Kept, Place, TAG, author, tagged, timestamp},
        rules::tag_lists,
        store::{Failed, Found},
    },
    stream::Out,
};

/// Records that a query reads ahead, from all places together.
const AHEAD: usize = 64;
/// Users and tags that one filter may ask for: it has no room for more keys.
const PLACES_MAX: usize = 64;
/// Records that are looked at in a row without one that is asked for.
const IN_VAIN_MAX: usize = 10_000;
/// Bytes of a filter that are prepared per work unit. They hold up to four tags to sort.
const FILTER_BYTES_PER_WORK: usize = 16;
/// Tag lookups per work unit. Records with fewer tags are covered by the cost of reading them.
const LOOKUPS_PER_WORK: usize = 16;

/// Where everything is that a filter asks for: with its authors, or else with one of its tags. `None` where it may be
/// anywhere.
fn named(filter: &Filter) -> Option<BTreeSet<EntityId>> {
    let elements = filter.elements();
    let authors = elements.iter().find_map(|element| match element {
        Element::Authors(keys) => Some(keys.iter().map(author).collect()),
        _ => None,
    });
    let with_tags = || {
        elements.iter().find_map(|element| match element {
            Element::Included(tags) => Some(Tags::read(tags).ok()?.map(tagged).collect()),
            _ => None,
        })
    };
    authors.or_else(with_tags)
}

/// What is asked for, and where that is.
pub(crate) struct Wanted<'a> {
    pub(crate) matcher: Matcher<'a>,
    pub(crate) part: Part,
    pub(crate) holders: BTreeSet<EntityId>,
    /// Whether the filter names them.
    is_named: bool,
}

impl<'a> Wanted<'a> {
    /// [`Failed::TooOpen`] where the filter names nothing narrow, or too many places.
    pub(crate) async fn by(
        desk: &Desk,
        reader: &Reader<'_>,
        filter: &'a Filter,
    ) -> Result<Self, Failed> {
        desk.charge_work(reader.source, filter.bytes().len() / FILTER_BYTES_PER_WORK)?;
        let (part, matcher) = (Part::of(filter), Matcher::new(filter));
        match named(filter) {
            Some(holders) if (1..=PLACES_MAX).contains(&holders.len()) => {
                Ok(Self { matcher, part, holders, is_named: true })
            }
            None if part.is_narrow() => {
                let mut holders = BTreeSet::from_iter(desk.entities.indexes(AUTHOR)?);
                // Nobody looks through what is for others: what is for the reader alone is theirs, or in their inbox.
                let user = desk.user(reader).await?;
                holders.extend(part.signers().into_iter().flatten().chain(&user).map(author));
                let inbox = user.as_ref().map(Tag::notify).unwrap_or_default();
                holders.extend(Tags::read(&inbox).expect("it was just written").map(tagged));
                Ok(Self { matcher, part, holders, is_named: false })
            }
            _ => Err(Failed::TooOpen),
        }
    }

    /// Whether it is here that a record is told of, which may be at several of the places.
    fn is_told_by(&self, holder: &EntityId, Found { record, audience, .. }: &Found) -> bool {
        if self.is_named {
            // The record's first matching tag is used, because release 0.2 indexed only the first
            // eight tags of the records that it stored.
            return holder.kind != TAG
                || tag_lists(record).find(|list| self.holders.contains(list)).as_ref()
                    == Some(holder);
        }
        let teller = match record.kind().readers() {
            _ if self.part.signers().is_some() && record.signer() == record.author() => AUTHOR,
            Some(Readers::Everybody) if *audience == Audience::OfKind => INDEX,
            Some(Readers::Everybody | Readers::Notified) => TAG,
            Some(Readers::Author) | None => AUTHOR,
        };
        holder.kind == teller
    }
}

/// What is at one place, as far as it was read.
struct Shelf {
    holder: EntityId,
    /// Behind which place to go on.
    after: Option<Place>,
    ahead: VecDeque<(Place, Kept)>,
    is_over: bool,
    /// What came as the one of this number or later is not looked for.
    end: u64,
}

/// The records that a filter asks for, merged.
pub(crate) struct Search<'a> {
    desk: &'a Desk,
    wanted: &'a Wanted<'a>,
    sources: Vec<Shelf>,
    /// What was read ahead.
    held: Claim,
}

impl<'a> Search<'a> {
    /// Looks at all places, each time for what came before the one of the number that `end` says.
    pub(crate) fn new(
        desk: &'a Desk,
        wanted: &'a Wanted<'a>,
        held: Claim,
        end: impl Fn(&EntityId) -> u64,
    ) -> Self {
        let sources = wanted.holders.iter().map(|holder| Shelf {
            holder: holder.clone(),
            after: None,
            ahead: VecDeque::new(),
            is_over: false,
            end: end(holder),
        });
        Self { desk, wanted, sources: sources.collect(), held }
    }

    /// The next one that the reader asks for and may have.
    pub(crate) async fn next(&mut self, reader: &Reader<'_>) -> Result<Option<Record>, Failed> {
        for _ in 0..IN_VAIN_MAX {
            // Judging one takes as long as a filter likes.
            tokio::task::yield_now().await;
            let Some((holder, place, kept)) = self.first(reader).await? else { return Ok(None) };
            let found = (&holder, place, kept);
            let found = self.desk.matching(reader, self.wanted, found).await?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Err(Failed::TooOpen)
    }

    /// Takes the newest of what was read ahead.
    async fn first(
        &mut self,
        reader: &Reader<'_>,
    ) -> Result<Option<(EntityId, Place, Kept)>, Failed> {
        let ahead = (AHEAD / self.sources.len().max(1)).max(1);
        let (desk, part) = (self.desk, &self.wanted.part);
        let mut filling = Vec::new();
        for source in &mut self.sources {
            if source.wants_more() {
                filling.push(source.fill(desk, reader, part, ahead));
            }
        }
        if !try_join_all(filling).await?.is_empty() {
            let read_ahead: usize = self.sources.iter().map(Shelf::bytes).sum();
            self.held.hold(read_ahead + self.wanted.matcher.heap_bytes())?;
        }
        let first = |source: &&mut Shelf| source.ahead.front().map(|(place, _)| *place);
        let sources = self.sources.iter_mut().filter(|source| !source.ahead.is_empty());
        let newest = sources.min_by_key(first);
        Ok(newest.and_then(|source| {
            let (place, kept) = source.ahead.pop_front()?;
            Some((source.holder.clone(), place, kept))
        }))
    }
}

impl Shelf {
    fn wants_more(&self) -> bool {
        !self.is_over && self.ahead.is_empty()
    }

    /// Reads on, until there is something or nothing more.
    async fn fill(
        &mut self,
        desk: &Desk,
        reader: &Reader<'_>,
        part: &Part,
        most: usize,
    ) -> Result<(), Failed> {
        while self.wants_more() {
            desk.charge(reader.source, part.looks())?;
            let page = |rows: &mut Rows<'_>| part.page(rows, self.after, most);
            let (page, last) = desk.entities.read(&self.holder, desk.deadline(), page).await?;
            desk.charge_bytes(
                reader.source,
                page.iter().map(|(_, kept)| kept.inline_bytes()).sum(),
            );
            (self.after, self.is_over) = (last, last.is_none());
            self.ahead = page.into_iter().filter(|(_, kept)| kept.number < self.end).collect();
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        self.ahead.iter().map(|(_, kept)| kept.inline_bytes()).sum()
    }
}

impl Desk {
    /// The record, where it is asked for here and the reader may have it.
    pub(crate) async fn matching(
        &self,
        reader: &Reader<'_>,
        wanted: &Wanted<'_>,
        (holder, place, kept): (&EntityId, Place, Kept),
    ) -> Result<Option<Record>, Failed> {
        let is_inline = matches!(kept.content, Content::Here(_));
        if !is_inline {
            self.charge(reader.source, 1)?;
        }
        let Some(found) = self.open(holder, &place, kept).await? else { return Ok(None) };
        if !is_inline {
            self.charge_bytes(reader.source, found.record.bytes().len());
        }
        let work = wanted.matcher.lookups(&found.record) / LOOKUPS_PER_WORK;
        if work > 0 {
            self.charge_work(reader.source, work)?;
        }
        let is_given = wanted.matcher.matches(&found.record, timestamp(found.received_ms))
            && wanted.is_told_by(holder, &found)
            && self.gives(reader, &found).await?;
        Ok(is_given.then_some(found.record))
    }

    /// Gives out what there is, at most so many for a limit above 0.
    pub(crate) async fn query(
        &self,
        client: &Client,
        out: &Out,
        query: QueryId,
        limit: u16,
        filter: &Filter,
    ) -> Result<Outcome, Failed> {
        let reader = client.reader();
        let wanted = Wanted::by(self, &reader, filter).await?;
        let mut search = Search::new(self, &wanted, client.budget.claim(), |_| u64::MAX);
        let mut held = client.budget.claim();
        let mut left = if limit == 0 { usize::MAX } else { limit.into() };
        while left > 0
            && !client.leaving.is_cancelled()
            && let Some(record) = search.next(&reader).await?
        {
            out.give(query, &record, &mut held).await?;
            left -= 1;
        }
        Ok(Outcome::SUCCESS)
    }
}
