//! Handles `Get` requests, which fetch records by id or address.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_mosaic_wire::{QueryId, ReadAccess, Reference, ResultCode};
use heliograph_server::MemoryReservation;

use crate::{
    connected_client::Client, error::MosaicError, limits::read::ReadLimiter,
    read_access::AccessControl, records::store::RecordStore, response_writer::StreamWriter,
};

/// Maximum number of attempts to fetch a record by its address. An attempt is repeated if a newer
/// version replaced the record during the read.
const MAX_ATTEMPTS: usize = 3;

/// Fetches records by id or address.
pub(crate) struct GetHandler {
    read_limiter: Arc<ReadLimiter>,
    records: Arc<RecordStore>,
    access: Arc<AccessControl>,
}

impl GetHandler {
    pub(crate) fn new(
        read_limiter: &Arc<ReadLimiter>,
        records: &Arc<RecordStore>,
        access: &Arc<AccessControl>,
    ) -> Self {
        Self {
            read_limiter: Arc::clone(read_limiter),
            records: Arc::clone(records),
            access: Arc::clone(access),
        }
    }

    /// Sends the referenced records in request order, and newest first within an address. Records
    /// that the client may not read are treated as missing.
    pub(crate) async fn handle_get(
        &self,
        client: &Client,
        writer: &StreamWriter,
        query_id: QueryId,
        references: &[Reference],
    ) -> Result<ResultCode, MosaicError> {
        let (mut outcome, mut reservation) = (ResultCode::NOT_FOUND, client.budget.reservation());
        let mut seen = BTreeSet::new();
        for reference in references.iter().filter(|reference| seen.insert(**reference)) {
            // If the address belongs to a private kind of record, require authentication before
            // looking it up. An unauthenticated client must not learn whether such a record exists.
            let is_public = reference
                .as_address()
                .is_none_or(|address| address.kind.read_access() == Some(ReadAccess::Public));
            if client.key.get().is_none() && !is_public {
                if outcome == ResultCode::NOT_FOUND {
                    outcome = ResultCode::REQUIRES_AUTHENTICATION;
                }
                continue;
            }
            if self.send_referenced(client, writer, query_id, reference, &mut reservation).await? {
                outcome = ResultCode::SUCCESS;
            }
        }
        Ok(outcome)
    }

    /// Sends the client the records that one id or address refers to, if the client may read them.
    /// Returns `true` if any record was sent.
    async fn send_referenced(
        &self,
        client: &Client,
        writer: &StreamWriter,
        query_id: QueryId,
        reference: &Reference,
        reservation: &mut MemoryReservation,
    ) -> Result<bool, MosaicError> {
        let reader = client.reader();
        for _ in 0..MAX_ATTEMPTS {
            self.read_limiter.charge_index_lookup(&client.addr)?;
            let (mut exists, mut sent_any) = (false, false);
            let found = self.records.resolve_reference(reference).await?;
            for (entity, position) in &found {
                self.read_limiter.charge_reads(&client.addr, 1)?;
                let Some(found) = self.records.load_record(entity, position).await? else {
                    continue;
                };
                self.read_limiter.charge_bytes(&client.addr, found.record.bytes().len());
                exists = true;
                if self.access.can_read(&reader, &found).await? {
                    writer.send_record(query_id, &found.record, reservation).await?;
                    sent_any = true;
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
}
