//! Handles `Get` requests, which fetch records by id or address.

use std::collections::BTreeSet;

use heliograph_mosaic_wire::{ReadAccess, Reference, ResultCode};
use heliograph_server::MemoryReservation;
use tokio::time::Instant;

use crate::{error::MosaicError, limits::check_silence, response_writer::RunningQuery};

/// Maximum number of attempts to fetch a record by its address. An attempt is repeated if a newer
/// version replaced the record during the read.
const MAX_ATTEMPTS: usize = 3;

/// Sends the referenced records in request order, and newest first within an address. Records
/// that the client may not read are treated as missing.
pub(crate) async fn handle_get(
    query: &RunningQuery<'_>,
    references: &[Reference],
) -> Result<ResultCode, MosaicError> {
    let (mut outcome, mut reservation) = (ResultCode::NOT_FOUND, query.client.budget.reservation());
    let (mut seen, mut seen_memory) = (BTreeSet::new(), query.client.budget.reservation());
    seen_memory.try_resize(2 * size_of_val(references))?;
    let mut last_sent = Instant::now();
    for reference in references.iter().filter(|reference| seen.insert(**reference)) {
        // If the address belongs to a private kind of record, require authentication before
        // looking it up. An unauthenticated client must not learn whether such a record exists.
        let is_public = reference
            .as_address()
            .is_none_or(|address| address.kind.read_access() == Some(ReadAccess::Public));
        if query.client.key.get().is_none() && !is_public {
            if outcome == ResultCode::NOT_FOUND {
                outcome = ResultCode::REQUIRES_AUTHENTICATION;
            }
            continue;
        }
        if send_referenced(query, reference, &mut reservation, &mut last_sent).await? {
            outcome = ResultCode::SUCCESS;
        }
    }
    Ok(outcome)
}

/// Sends the client the records that one id or address refers to, if the client may read them.
/// Returns `true` if any record was sent.
async fn send_referenced(
    query: &RunningQuery<'_>,
    reference: &Reference,
    reservation: &mut MemoryReservation,
    last_sent: &mut Instant,
) -> Result<bool, MosaicError> {
    let reader = query.reader();
    for _ in 0..MAX_ATTEMPTS {
        check_silence(*last_sent)?;
        reader.charge_index_lookup()?;
        let (mut exists, mut sent_any) = (false, false);
        let found = query.stores.records.resolve_reference(reference).await?;
        for (entity, position) in &found {
            check_silence(*last_sent)?;
            reader.charge_reads(1)?;
            let Some(found) = query.stores.records.load_record(entity, position).await? else {
                continue;
            };
            reader.charge_bytes(found.record.bytes().len());
            exists = true;
            if reader.can_read(&found).await? {
                query.send_record(&found.record, reservation).await?;
                (sent_any, *last_sent) = (true, Instant::now());
            }
        }
        // Retry only if an address had records but none could be loaded. That means that a
        // newer version replaced them between the lookup and the read.
        if exists || found.is_empty() || reference.as_address().is_none() {
            return Ok(sent_any);
        }
    }
    Ok(false)
}
