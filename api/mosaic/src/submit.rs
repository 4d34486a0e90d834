//! Taking records in.

use std::time::Duration;

use bytes::Bytes;
use heliograph_contracts::{Deposit, model::DeviceId};
use heliograph_mosaic_wire::{Duty, Invalid, Kind, Outcome, Record};
use heliograph_server::{Rate, Source};
use metrics::counter;
use tokio::time::Instant;

use crate::{
    connection::Client,
    desk::Desk,
    metrics::SUBMISSIONS,
    records::{
        rules::{PASSING, Taken, lists},
        store::{Failed, ROW_BYTES_MAX},
    },
};

/// What one source may submit: a busy gateway's users write less. Each tag counts as a record, since it is told of it.
const RECORDS: Rate = Rate { per_second: 4, burst: 500 };
/// What one source's records and blobs may take, in KiB: they stay for good.
const VOLUME: Rate = Rate { per_second: 16, burst: 32 * 1024 };
/// How far ahead of ours an author's clock may be. Whoever dates records later would stand before all others for ever.
const AHEAD_MAX: Duration = Duration::from_secs(60 * 60);

impl Desk {
    /// Takes a record, and answers what became of it, with what its id begins with.
    pub(crate) async fn submit(&self, client: &Client, bytes: Bytes) -> (Outcome, [u8; 32]) {
        let id = bytes.first_chunk().copied().unwrap_or_default();
        let outcome = self.take(client, bytes).await;
        let label = match outcome {
            Outcome::ACCEPTED => "accepted",
            Outcome::DUPLICATE => "known",
            Outcome::TEMPORARY_ERROR => "failed",
            _ => "refused",
        };
        counter!(SUBMISSIONS, "outcome" => label).increment(1);
        (outcome, id)
    }

    /// Takes something of that size from the allowance of where it comes from; answers whether there was as much.
    pub(crate) fn may_submit(&self, source: &Source, bytes: usize) -> bool {
        let cost = u32::try_from(1 + bytes / 1024).unwrap_or(u32::MAX);
        let volume = self.volume.take_some(source, cost, source.rate(VOLUME), Instant::now());
        volume.check().is_ok()
    }

    /// Whether disks have room for so much, which `lasts` where it stays for good.
    pub(crate) async fn has_space(&self, sender: &str, bytes: usize, lasts: bool) -> bool {
        let deposit = Deposit {
            sender: DeviceId::new(sender).expect("letters and digits are an id"),
            // What stays for good has its own bound.
            is_newcomer: false,
            recipient: None,
            bytes: bytes as u64,
            lasts,
        };
        self.relay.may_keep(deposit, self.deadline()).await.is_ok()
    }

    async fn take(&self, client: &Client, bytes: Bytes) -> Outcome {
        if !self.may_submit(&client.source, bytes.len()) {
            return Outcome::TOO_FAST;
        }
        let record = match self.verifier.verify(bytes).await {
            Ok(record) => record,
            Err(Invalid::TooLong) => return Outcome::TOO_LARGE,
            Err(_) => return Outcome::INVALID,
        };
        let (author, source, now) = (record.author(), &client.source, Instant::now());
        let cost = u32::try_from(1 + lists(&record).len()).unwrap_or(u32::MAX);
        let records = self.submissions.take_some(source, cost, source.rate(RECORDS), now);
        if records.check().is_err() {
            return Outcome::TOO_FAST;
        }
        if !self.hidden.is_known().await {
            return Outcome::TEMPORARY_ERROR;
        }
        if self.hidden.covers(&record) {
            return Outcome::BANNED_KEY;
        }
        match client.key.get() {
            _ if !record.is_from_author() => {}
            None => return Outcome::REQUIRES_AUTHENTICATION,
            Some(key) if ![author, record.signer()].contains(key) => return Outcome::UNAUTHORIZED,
            Some(_) => {}
        }
        let (length, is_passing) = (record.bytes().len(), record.kind().duty() == Duty::Ephemeral);
        let (now, made) = (self.now().0, record.timestamp().0);
        if made > now.saturating_add(nanos(AHEAD_MAX))
            || is_passing && made.abs_diff(now) > nanos(PASSING)
        {
            return Outcome::INVALID;
        }
        if is_passing && length > ROW_BYTES_MAX {
            return Outcome::TOO_LARGE;
        }
        let done = match record.kind() {
            Kind::WITHDRAWAL => self.withdraw(client, &record).await,
            Kind::BOOTSTRAP => self.tell_servers(client, &record).await,
            _ => self.keep_if_ours(source, &record, !is_passing).await,
        };
        done.unwrap_or_else(|error| {
            tracing::debug!(%error, "a record was not kept");
            Outcome::TEMPORARY_ERROR
        })
    }

    async fn keep_if_ours(
        &self,
        source: &Source,
        record: &Record,
        lasts: bool,
    ) -> Result<Outcome, Failed> {
        let Some(audience) = self.audience(source, record).await? else {
            return Ok(Outcome::UNAUTHORIZED);
        };
        if !self.has_space(&record.author().to_string(), record.bytes().len(), lasts).await {
            return Ok(Outcome::TEMPORARY_ERROR);
        }
        Ok(match self.keep(record, audience).await? {
            Taken::New => Outcome::ACCEPTED,
            Taken::Known | Taken::Withheld | Taken::Superseded => Outcome::DUPLICATE,
            Taken::Unsigned | Taken::Withdrawn => Outcome::UNAUTHORIZED,
        })
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
