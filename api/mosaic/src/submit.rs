//! Taking records in.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_mosaic_wire::{Duty, Invalid, Kind, Message, Outcome, Record};
use heliograph_server::{Rate, Source};
use metrics::counter;
use tokio::time::Instant;

use crate::{
    connection::Client,
    desk::Desk,
    metrics::SUBMISSIONS,
    records::{
        rules::{Filing, PASSING, TAGS_MAX, Taken, lists},
        store::{Failed, ROW_BYTES_MAX, filing},
    },
};

/// What one source may submit: a busy gateway's users write less. Each tag counts as a record, since it is told of it.
const RECORDS: Rate = Rate { per_second: 4, burst: 500 };
/// What one source's records and blobs may take, in KiB: they stay for good.
const VOLUME: Rate = Rate { per_second: 16, burst: 32 * 1024 };
/// How far ahead of ours an author's clock may be. Whoever dates records later would stand before all others for ever.
const AHEAD_MAX: Duration = Duration::from_secs(60 * 60);

/// Whether a submission may be taken together with others. Those may not that others depend on, that are about others, or
/// that are a change of their own.
pub(crate) fn goes_with_others(submitted: &Bytes) -> bool {
    const ALONE: [Kind; 3] = [Kind::KEY_SCHEDULE, Kind::WITHDRAWAL, Kind::BOOTSTRAP];
    submitted.len() <= ROW_BYTES_MAX
        && Record::read(submitted.clone()).is_ok_and(|record| !ALONE.contains(&record.kind()))
}

impl Desk {
    /// Takes one record, or up to [`Desk::together_max`] of which each [`goes_with_others`], and answers each. Those of one
    /// author are kept in one change, in their order; those of different ones side by side.
    pub(crate) async fn submit(&self, client: &Client, submitted: Vec<Bytes>) -> Vec<Message> {
        let admitted = submitted.iter().map(|bytes| self.admit(client, bytes.clone()));
        let mut outcomes = vec![Outcome::TEMPORARY_ERROR; submitted.len()];
        // With where each stands among the submissions.
        let mut by_author = BTreeMap::<_, (Vec<usize>, Vec<_>)>::new();
        for (at, admitted) in join_all(admitted).await.into_iter().enumerate() {
            match admitted {
                Ok((record, filing)) => {
                    let (places, records) = by_author.entry(record.author()).or_default();
                    places.push(at);
                    records.push((record, filing));
                }
                Err(outcome) => outcomes[at] = outcome,
            }
        }
        let kept = join_all(by_author.values().map(|(_, records)| self.keep(records))).await;
        for ((places, _), taken) in by_author.values().zip(kept) {
            let taken = taken.map_err(failed).unwrap_or_default();
            places.iter().zip(taken).for_each(|(at, taken)| outcomes[*at] = outcome(taken));
        }
        outcomes
            .into_iter()
            .zip(&submitted)
            .map(|(outcome, bytes)| result(outcome, bytes))
            .collect()
    }

    /// Takes something of that size from the allowance of where it comes from; answers whether there was as much.
    pub(crate) fn may_submit(&self, source: &Source, bytes: usize) -> bool {
        let cost = u32::try_from(1 + bytes / 1024).unwrap_or(u32::MAX);
        let volume = self.volume.take_some(source, cost, source.rate(VOLUME), Instant::now());
        volume.check().is_ok()
    }

    /// Checks a submission, and answers how it is to be kept; or else, its outcome.
    async fn admit(&self, client: &Client, bytes: Bytes) -> Result<(Record, Filing), Outcome> {
        if !self.may_submit(&client.source, bytes.len()) {
            return Err(Outcome::TOO_FAST);
        }
        let record = match self.verifier.verify(bytes).await {
            Ok(record) => record,
            Err(Invalid::TooLong) => return Err(Outcome::TOO_LARGE),
            Err(_) => return Err(Outcome::INVALID),
        };
        if record.tags().nth(TAGS_MAX).is_some() {
            return Err(Outcome::TOO_LARGE);
        }
        let (author, source, now) = (record.author(), &client.source, Instant::now());
        let cost = u32::try_from(1 + lists(&record).len()).unwrap_or(u32::MAX);
        let records = self.submissions.take_some(source, cost, source.rate(RECORDS), now);
        if records.check().is_err() {
            return Err(Outcome::TOO_FAST);
        }
        if !self.hidden.is_known().await {
            return Err(Outcome::TEMPORARY_ERROR);
        }
        if self.hidden.covers(&record) {
            return Err(Outcome::BANNED_KEY);
        }
        match client.key.get() {
            _ if !record.is_from_author() => {}
            None => return Err(Outcome::REQUIRES_AUTHENTICATION),
            Some(key) if ![author, record.signer()].contains(key) => {
                return Err(Outcome::UNAUTHORIZED);
            }
            Some(_) => {}
        }
        let (length, is_passing) = (record.bytes().len(), record.kind().duty() == Duty::Ephemeral);
        let (now, made) = (self.now().0, record.timestamp().0);
        if made > now.saturating_add(nanos(AHEAD_MAX))
            || is_passing && made.abs_diff(now) > nanos(PASSING)
        {
            return Err(Outcome::INVALID);
        }
        if is_passing && length > ROW_BYTES_MAX {
            return Err(Outcome::TOO_LARGE);
        }
        let request = match record.kind() {
            Kind::WITHDRAWAL => Some(Box::pin(self.withdraw(client, &record)).await),
            Kind::BOOTSTRAP => Some(Box::pin(self.tell_servers(client, &record)).await),
            _ => None,
        };
        if let Some(done) = request {
            return Err(done.unwrap_or_else(failed));
        }
        let audience = self.audience(source, &record).await.map_err(failed)?;
        let audience = audience.ok_or(Outcome::UNAUTHORIZED)?;
        let retention = self.admit_to_storage(client, &record).await?;
        let filing = filing(&record, audience, retention).await;
        Ok((record, filing))
    }
}

fn outcome(taken: Taken) -> Outcome {
    match taken {
        Taken::New => Outcome::ACCEPTED,
        Taken::Known | Taken::Withheld | Taken::Superseded => Outcome::DUPLICATE,
        Taken::Unsigned | Taken::Withdrawn => Outcome::UNAUTHORIZED,
    }
}

pub(crate) fn failed(error: Failed) -> Outcome {
    tracing::debug!(%error, "submission failed");
    Outcome::TEMPORARY_ERROR
}

/// The answer to a submission, with what its id begins with; it is counted.
fn result(outcome: Outcome, submitted: &[u8]) -> Message {
    let label = match outcome {
        Outcome::ACCEPTED => "accepted",
        Outcome::DUPLICATE => "known",
        Outcome::TEMPORARY_ERROR => "failed",
        _ => "refused",
    };
    counter!(SUBMISSIONS, "outcome" => label).increment(1);
    Message::SubmissionResult(outcome, submitted.first_chunk().copied().unwrap_or_default())
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
