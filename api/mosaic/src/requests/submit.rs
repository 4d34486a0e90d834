//! Taking records in.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_mosaic_wire::{
    DuplicateHandling, InvalidRecord, Kind, MosaicMessage, Record, ResultCode,
};
use heliograph_server::{ClientAddr, Rate};
use metrics::counter;
use tokio::time::Instant;

use crate::{
    metrics::SUBMISSIONS,
    net::connection::Client,
    records::{
        rules::{EPHEMERAL_TTL, MAX_TAGS, StoreOptions, StoreResult, tag_entities},
        store::{MAX_INLINE_BYTES, MosaicError, store_options},
    },
    state::MosaicState,
};

/// What one source may submit: a busy gateway's users write less. Each tag counts as a record, since it is told of it.
const RECORD_RATE: Rate = Rate { per_second: 4, burst: 500 };
/// What one source's records and blobs may take, in KiB: they stay for good.
const VOLUME_RATE: Rate = Rate { per_second: 16, burst: 32 * 1024 };
/// How far ahead of ours an author's clock may be. Whoever dates records later would stand before all others for ever.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60 * 60);

/// Whether a submission may be taken together with others. Those may not that others depend on, that are about others, or
/// that are a change of their own.
pub(crate) fn is_batchable(bytes: &Bytes) -> bool {
    const UNBATCHED_KINDS: [Kind; 3] = [Kind::KEY_SCHEDULE, Kind::WITHDRAWAL, Kind::BOOTSTRAP];
    bytes.len() <= MAX_INLINE_BYTES
        && Record::parse(bytes.clone())
            .is_ok_and(|record| !UNBATCHED_KINDS.contains(&record.kind()))
}

impl MosaicState {
    /// Takes one record, or up to [`MosaicState::max_batch_size`] of which each [`is_batchable`], and answers each. Those of one
    /// author are kept in one change, in their order; those of different ones side by side.
    pub(crate) async fn handle_submissions(
        &self,
        client: &Client,
        submissions: Vec<Bytes>,
    ) -> Vec<MosaicMessage> {
        let admitted = submissions.iter().map(|bytes| self.admit(client, bytes.clone()));
        let mut outcomes = vec![ResultCode::TEMPORARY_ERROR; submissions.len()];
        // With where each stands among the submissions.
        let mut by_author = BTreeMap::<_, (Vec<usize>, Vec<_>)>::new();
        for (index, admitted) in join_all(admitted).await.into_iter().enumerate() {
            match admitted {
                Ok((record, options)) => {
                    let (indexes, records) = by_author.entry(record.author()).or_default();
                    indexes.push(index);
                    records.push((record, options));
                }
                Err(outcome) => outcomes[index] = outcome,
            }
        }
        let stored =
            join_all(by_author.values().map(|(_, records)| self.store_records(records))).await;
        for ((indexes, _), result) in by_author.values().zip(stored) {
            let result = result.map_err(error_to_outcome).unwrap_or_default();
            indexes
                .iter()
                .zip(result)
                .for_each(|(index, result)| outcomes[*index] = to_outcome(result));
        }
        outcomes
            .into_iter()
            .zip(&submissions)
            .map(|(outcome, bytes)| submission_response(outcome, bytes))
            .collect()
    }

    /// Takes something of that size from the allowance of where it comes from; answers whether there was as much.
    pub(crate) fn try_charge_volume(&self, client_addr: &ClientAddr, bytes: usize) -> bool {
        let cost = u32::try_from(1 + bytes / 1024).unwrap_or(u32::MAX);
        let status = self.volume_limiter.acquire_many(
            client_addr,
            cost,
            client_addr.scale_rate(VOLUME_RATE),
            Instant::now(),
        );
        status.check().is_ok()
    }

    /// Checks a submission, and answers how it is to be kept; or else, its outcome.
    async fn admit(
        &self,
        client: &Client,
        bytes: Bytes,
    ) -> Result<(Record, StoreOptions), ResultCode> {
        if !self.try_charge_volume(&client.addr, bytes.len()) {
            return Err(ResultCode::TOO_FAST);
        }
        let record = match self.verifier.verify(bytes).await {
            Ok(record) => record,
            Err(InvalidRecord::TooLong) => return Err(ResultCode::TOO_LARGE),
            Err(_) => return Err(ResultCode::INVALID),
        };
        if record.tags().nth(MAX_TAGS).is_some() {
            return Err(ResultCode::TOO_LARGE);
        }
        let (author, client_addr, now) = (record.author(), &client.addr, Instant::now());
        let cost = u32::try_from(1 + tag_entities(&record).len()).unwrap_or(u32::MAX);
        let status = self.record_limiter.acquire_many(
            client_addr,
            cost,
            client_addr.scale_rate(RECORD_RATE),
            now,
        );
        if status.check().is_err() {
            return Err(ResultCode::TOO_FAST);
        }
        if !self.blocklist.wait_until_loaded().await {
            return Err(ResultCode::TEMPORARY_ERROR);
        }
        if self.blocklist.blocks_record(&record) {
            return Err(ResultCode::BANNED_KEY);
        }
        match client.key.get() {
            _ if !record.is_from_author() => {}
            None => return Err(ResultCode::REQUIRES_AUTHENTICATION),
            Some(key) if ![author, record.signer()].contains(key) => {
                return Err(ResultCode::UNAUTHORIZED);
            }
            Some(_) => {}
        }
        let (length, is_ephemeral) = (
            record.bytes().len(),
            record.kind().duplicate_handling() == DuplicateHandling::Ephemeral,
        );
        let (now, created_at) = (self.now().0, record.timestamp().0);
        if created_at > now.saturating_add(as_nanos(MAX_CLOCK_SKEW))
            || is_ephemeral && created_at.abs_diff(now) > as_nanos(EPHEMERAL_TTL)
        {
            return Err(ResultCode::INVALID);
        }
        if is_ephemeral && length > MAX_INLINE_BYTES {
            return Err(ResultCode::TOO_LARGE);
        }
        let handled = match record.kind() {
            Kind::WITHDRAWAL => Some(Box::pin(self.handle_withdrawal(client, &record)).await),
            Kind::BOOTSTRAP => Some(Box::pin(self.publish_user_servers(client, &record)).await),
            _ => None,
        };
        if let Some(result) = handled {
            return Err(result.unwrap_or_else(error_to_outcome));
        }
        let audience =
            self.choose_audience(client_addr, &record).await.map_err(error_to_outcome)?;
        let audience = audience.ok_or(ResultCode::UNAUTHORIZED)?;
        let retention = self.admit_to_storage(client, &record).await?;
        let options = store_options(&record, audience, retention).await;
        Ok((record, options))
    }
}

fn to_outcome(result: StoreResult) -> ResultCode {
    match result {
        StoreResult::New => ResultCode::ACCEPTED,
        StoreResult::Duplicate | StoreResult::DuplicateRestricted | StoreResult::Superseded => {
            ResultCode::DUPLICATE
        }
        StoreResult::UnauthorizedSigner | StoreResult::Withdrawn => ResultCode::UNAUTHORIZED,
    }
}

pub(crate) fn error_to_outcome(error: MosaicError) -> ResultCode {
    tracing::debug!(%error, "submission failed");
    ResultCode::TEMPORARY_ERROR
}

/// The answer to a submission, with what its id begins with; it is counted.
fn submission_response(outcome: ResultCode, bytes: &[u8]) -> MosaicMessage {
    let label = match outcome {
        ResultCode::ACCEPTED => "accepted",
        ResultCode::DUPLICATE => "known",
        ResultCode::TEMPORARY_ERROR => "failed",
        _ => "refused",
    };
    counter!(SUBMISSIONS, "outcome" => label).increment(1);
    MosaicMessage::SubmissionResult(outcome, bytes.first_chunk().copied().unwrap_or_default())
}

fn as_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
