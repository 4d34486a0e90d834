//! The way to the records of the whole cluster.

use std::{io, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream::FuturesUnordered};
use heliograph_contracts::{
    Feature,
    blobs::{BlobError, Upload},
    entities::{ChangeError, EntityError, EntityId, EntityKind, Rows, Stop, Want, index},
    model::Uploaded,
};
use heliograph_mosaic_wire::{Kind, PublicKey, Record, Reference, attested};
use heliograph_server::{Exhausted, Problem, codes};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    rows::{AUTHOR, Audience, Author, Content, Kept, Place, author, passing, record as key},
    rules::{self, Filing, TOGETHER_MAX, Taken},
    schedule::ATTESTED_MAX,
};
use crate::desk::Desk;

/// Records above are blobs: those are refused long before a disk is full, and no page of rows is large.
pub(crate) const ROW_BYTES_MAX: usize = 16 * 1024;
/// How often a blob is finished whose replicas changed meanwhile.
const ATTEMPTS: usize = 3;
/// Records at one address that are given out.
const VERSIONS_MAX: usize = 100;

/// Why something was not done: all of it may go better later.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failed {
    #[error("the client is gone")]
    Gone(#[from] io::Error),
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
    /// Too much was looked at in vain.
    #[error("it asks for too much at once")]
    TooOpen,
    /// Its source has asked for too much.
    #[error("it asks too often")]
    TooFast,
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Change(#[from] ChangeError<Stop>),
}

impl From<Failed> for Problem {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::Gone(_) => codes::UNAVAILABLE.into(),
            Failed::Exhausted(_) | Failed::TooOpen => codes::OVERLOADED.into(),
            Failed::TooFast => codes::RATE_LIMITED.into(),
            Failed::Blob(error) => error.into(),
            Failed::Change(error) => error.into(),
        }
    }
}

impl From<EntityError> for Failed {
    fn from(error: EntityError) -> Self {
        Self::Change(error.into())
    }
}

/// A record, and what its author's rows say of it.
pub(crate) struct Found {
    pub(crate) record: Record,
    /// When it came, in milliseconds since the Unix epoch.
    pub(crate) received_ms: u64,
    pub(crate) audience: Audience,
}

/// Keys of an index, and the entities that they name.
pub(crate) type Indexed = Vec<(Bytes, EntityId)>;

/// How a record is to be kept that is for this audience.
pub(crate) async fn filing(
    record: &Record,
    audience: Audience,
    retention: Option<Duration>,
) -> Filing {
    let mut filing = Filing { audience, attested: Vec::new(), retention };
    if record.kind() == Kind::KEY_SCHEDULE {
        let schedule = record.clone();
        let checked = tokio::task::spawn_blocking(move || attested(&schedule, ATTESTED_MAX));
        filing.attested = checked.await.expect("it reads bytes and nothing else");
    }
    filing
}

impl Desk {
    /// Keeps records of one author that were verified, in as few changes as possible:
    /// at most [`Desk::together_max`], a blob or a key schedule alone.
    /// Once this answers they are on disk on a majority, and every node finds them. What is not
    /// kept costs no entry of a log, however often it comes.
    pub(crate) async fn keep(&self, records: &[(Record, Filing)]) -> Result<Vec<Taken>, Failed> {
        let Some((first, filing)) = records.first() else { return Ok(Vec::new()) };
        let holder = author(&first.author());
        let taken = match first.bytes().len() {
            ..=ROW_BYTES_MAX => {
                let mut taken = Vec::new();
                while taken.len() < records.len() {
                    let rest = &records[taken.len()..];
                    let len = rules::batch_len(rest.iter().map(|(record, _)| record));
                    taken.extend(self.keep_rows(&holder, &rest[..len]).await?);
                }
                taken
            }
            _ => vec![Box::pin(self.keep_blob(&holder, first, filing)).await?],
        };
        for ((record, Filing { audience, .. }), taken) in records.iter().zip(&taken) {
            // It came as a stranger's, and the server is its author's by now.
            if *taken == Taken::Withheld && *audience == Audience::OfKind {
                Box::pin(self.give_to(record, *audience)).await?;
            }
        }
        Ok(taken)
    }

    /// How many records one change keeps: each has its news.
    pub(crate) fn together_max(&self) -> usize {
        if self.entities.has(Feature::SeveralNews) { TOGETHER_MAX } else { 1 }
    }

    /// Says who gets a record that was withheld.
    pub(crate) async fn give_to(&self, record: &Record, audience: Audience) -> Result<(), Failed> {
        let moderate = |rows: &mut Rows<'_>| rules::moderate(rows, record, audience);
        Ok(self.entities.ensure(&author(&record.author()), self.deadline(), moderate).await?)
    }

    async fn keep_rows(
        &self,
        holder: &EntityId,
        records: &[(Record, Filing)],
    ) -> Result<Vec<Taken>, Failed> {
        let mut were_new = vec![false; records.len()];
        let keep = |rows: &mut Rows<'_>| -> Result<Vec<Taken>, Stop> {
            rules::prefetch(rows, records.iter().map(|(record, _)| record))?;
            let each =
                records.iter().map(|(record, filing)| rules::keep(rows, record, filing, None));
            let taken = each.collect::<Result<Vec<_>, _>>()?;
            were_new.iter_mut().zip(&taken).for_each(|(was, taken)| *was |= *taken == Taken::New);
            Ok(taken)
        };
        let taken = self.entities.ensure(holder, self.deadline(), keep).await?;
        let as_at_first = |(taken, was_new)| match taken {
            // An answer was lost on the way.
            Taken::Known | Taken::Withheld if was_new => Taken::New,
            taken => taken,
        };
        Ok(taken.into_iter().zip(were_new).map(as_at_first).collect())
    }

    /// What each shard's index of a kind has in these ranges, as the shards answer.
    fn ask_indexes(
        &self,
        kind: EntityKind,
        ranges: &[Want],
    ) -> Result<FuturesUnordered<impl Future<Output = Result<Indexed, Failed>>>, Failed> {
        let ask = move |index| async move {
            let entries = |rows: &mut Rows<'_>| index::entries(rows, ranges);
            let entries = self.entities.read(&index, self.deadline(), entries).await?;
            Ok(entries
                .into_iter()
                .map(|(key, entry)| (key, EntityId { kind, key: entry.of }))
                .collect())
        };
        Ok(self.entities.indexes(kind)?.into_iter().map(ask).collect())
    }

    /// The same of all together, ascending.
    pub(crate) async fn indexed(
        &self,
        kind: EntityKind,
        ranges: &[Want],
    ) -> Result<Indexed, Failed> {
        let mut all = self.ask_indexes(kind, ranges)?.try_concat().await?;
        all.sort();
        Ok(all)
    }

    async fn keep_blob(
        &self,
        holder: &EntityId,
        record: &Record,
        filing: &Filing,
    ) -> Result<Taken, Failed> {
        let judge = |rows: &mut Rows<'_>| {
            rules::prefetch(rows, [record])?;
            rules::judge_and_renew(rows, record, filing)
        };
        if let Some(taken) = self.entities.ensure(holder, self.deadline(), judge).await? {
            return Ok(taken);
        }
        let bytes = record.bytes().len() as u64;
        let upload = self.blobs.begin(holder)?;
        let piece = record.bytes().clone();
        self.blobs.write(holder, &upload, 0, piece, self.deadline()).await?;
        let keep = |rows: &mut Rows<'_>, blob: &Uploaded| {
            rules::prefetch(rows, [record])?;
            rules::keep(rows, record, filing, Some(blob))
        };
        let taken = self.hold(holder, &upload, bytes, keep).await?;
        if taken != Taken::New {
            self.blobs.abandon(holder, &upload, bytes, self.deadline()).await;
        }
        Ok(taken)
    }

    /// Has an entity hold what was uploaded, if `change` wants it.
    pub(crate) async fn hold<T: Serialize + DeserializeOwned>(
        &self,
        holder: &EntityId,
        upload: &Upload,
        bytes: u64,
        change: impl Fn(&mut Rows<'_>, &Uploaded) -> Result<T, Stop>,
    ) -> Result<T, Failed> {
        let once = self.entities.once();
        for _ in 0..ATTEMPTS {
            let uploaded = self.blobs.finish(holder, upload, bytes, self.deadline()).await?;
            let change = |rows: &mut Rows<'_>| change(rows, &uploaded);
            match self.entities.change(holder, once, self.deadline(), change).await {
                // Other replicas vote by now.
                Err(ChangeError::Failed(EntityError::NotUploaded)) => {}
                held => return Ok(held?),
            }
        }
        Err(EntityError::NotUploaded.into())
    }

    /// Which records a reference names, and whose they are.
    pub(crate) async fn find(
        &self,
        reference: &Reference,
    ) -> Result<Vec<(EntityId, Place)>, Failed> {
        if let Some(address) = reference.address() {
            let holder = author(&address.author);
            let places = |rows: &mut Rows<'_>| rules::places(rows, reference, VERSIONS_MAX);
            let places = self.entities.read(&holder, self.deadline(), places).await?;
            return Ok(places.into_iter().map(|place| (holder.clone(), place)).collect());
        }
        let place = Place::of(reference);
        let ranges = [Want::one(key(&place))];
        let (mut answers, mut nothing) = (self.ask_indexes(AUTHOR, &ranges)?, Ok(Vec::new()));
        // A shard that is away holds up nothing that another one has.
        while let Some(answer) = answers.next().await {
            match answer.map(|mut found| found.pop()) {
                Ok(Some((_, holder))) => return Ok(vec![(holder, place)]),
                Ok(None) => {}
                Err(error) => nothing = Err(error),
            }
        }
        nothing
    }

    /// Takes the records away that a reference names, of one holder where one is named; answers whether there were any.
    pub(crate) async fn take_away(
        &self,
        reference: &Reference,
        of: Option<&EntityId>,
        remove: fn(&mut Rows<'_>, &Place, &Reference) -> Result<(), Stop>,
    ) -> Result<bool, Failed> {
        let is_id = reference.address().is_none();
        let mut were_there = false;
        loop {
            let found = match of {
                // Also one that is passing, which no index has.
                Some(of) if is_id => vec![(of.clone(), Place::of(reference))],
                _ => self.find(reference).await?,
            };
            let mut goes_on = false;
            for (holder, place) in found {
                if of.is_some_and(|of| *of != holder) {
                    continue;
                }
                let Some(found) = self.look_up(&holder, &place).await? else { continue };
                let address = found.record.address();
                let remove = |rows: &mut Rows<'_>| remove(rows, &place, &address);
                let once = self.entities.once();
                self.entities.change(&holder, once, self.deadline(), remove).await?;
                (were_there, goes_on) = (true, !is_id);
            }
            // An address may have more than are found at once.
            if !goes_on {
                return Ok(were_there);
            }
        }
    }

    /// Takes all of a user's records away that are as old as `newest` or older.
    pub(crate) async fn erase(&self, user: &PublicKey, newest: Place) -> Result<(), Failed> {
        let (holder, mut from) = (author(user), Some(Vec::new()));
        while let Some(begin) = from {
            let some = |rows: &mut Rows<'_>| rules::erase(rows, user, newest, &begin);
            from =
                self.entities.change(&holder, self.entities.once(), self.deadline(), some).await?;
        }
        Ok(())
    }

    /// The record at this place, also one that is passing; `None` where it is there no more.
    pub(crate) async fn look_up(
        &self,
        holder: &EntityId,
        place: &Place,
    ) -> Result<Option<Found>, Failed> {
        let kept = |rows: &mut Rows<'_>| -> Result<Option<Kept>, Stop> {
            let kept = rows.get(key(place))?;
            if kept.is_some() { Ok(kept) } else { rows.get(passing(&place.id())) }
        };
        match self.entities.read(holder, self.deadline(), kept).await? {
            Some(kept) => self.open(holder, place, kept).await,
            None => Ok(None),
        }
    }

    /// The record at this place that is kept so; `None` where it went meanwhile.
    pub(crate) async fn open(
        &self,
        holder: &EntityId,
        place: &Place,
        Kept { content, received_ms, audience, .. }: Kept,
    ) -> Result<Option<Found>, Failed> {
        let bytes = match content {
            Content::Of(Author(key)) => {
                return Box::pin(self.look_up(&author(&PublicKey(key)), place)).await;
            }
            Content::Here(bytes) => bytes,
            Content::Blob(blob) => {
                match self.blobs.read(holder, &blob, 0..blob.bytes, self.deadline()).await {
                    // Mosaic has no error for a single record, and a lost record must not fail
                    // every query that matches it.
                    Err(BlobError::Gone | BlobError::Lost) => return Ok(None),
                    read => read?,
                }
            }
        };
        let record = Record::read(bytes).map_err(|_| EntityError::from(Stop::Malformed))?;
        Ok(Some(Found { record, received_ms, audience }))
    }
}
