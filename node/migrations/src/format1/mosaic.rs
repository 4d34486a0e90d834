//! Converts the entities of Mosaic: records, inboxes, blobs, leases and DHT publications.

use rmpv::Value::{self, Nil};

use super::{
    Result,
    clock::Clock,
    keys::kind,
    ledger,
    shard::Change,
    values::{self, Shape as _, array, edit_struct},
};

/// The length of a record's id or position in the name of a row.
const RECORD_ID_BYTES: usize = 48;
/// The length of a public key in the name of a row.
const KEY_BYTES: usize = 32;

/// Converts the data row `name` of an entity of `kind`.
pub(super) fn convert_row(clock: &Clock, kind: u16, name: &[u8], row: &[u8]) -> Result<Change> {
    let has_records = matches!(kind, kind::AUTHOR | kind::TAG | kind::MOSAIC_INBOX);
    // The name of a row is a letter and a key of a fixed length.
    let row = match (kind, name.first(), name.len().saturating_sub(1)) {
        // next_seq, stored, origin
        (_, None, _) if has_records => edit_struct(row, 3, |counters| match &mut counters[2] {
            Nil => Ok(()),
            origin => convert_origin(clock, origin.fields(2)?),
        })?,
        (_, Some(b'r' | b'e'), RECORD_ID_BYTES) if has_records => edit_struct(row, 9, |record| {
            let stored_ms = clock.to_shard_ms(record[0].unsigned()?);
            record.insert(1, stored_ms.into());
            Ok(())
        })?,
        // expires_ms, expiry_date_ms, cost, network, address
        (kind::AUTHOR, Some(b'l'), RECORD_ID_BYTES) | (kind::MOSAIC_BLOB, Some(b'l'), 0) => {
            edit_struct(row, 5, |lease| {
                lease.remove(1);
                ledger::convert_network(&mut lease[2])
            })?
        }
        (kind::MOSAIC_BLOB, Some(b'o'), KEY_BYTES) => {
            edit_struct(row, 2, |origin| convert_origin(clock, origin))?
        }
        // A blocked sender had no origin. Without a network, no prune removes the block.
        (kind::MOSAIC_INBOX, Some(b'b'), KEY_BYTES) => {
            values::encode_struct(&array![Nil, clock.creation_time(0)])
        }
        // seq, text, signature, due_ms, requested_ms, network
        (kind::DHT_PUBLICATIONS, Some(b'b'), _) => edit_struct(row, 6, |publication| {
            publication[4] = clock.creation_time(publication[4].unsigned()?);
            ledger::convert_network(&mut publication[5])
        })?,
        _ => return Ok(Change::Keep),
    };
    Ok(Change::Replace(row))
}

/// Converts the network and the time at which an author or a blob's owner was first seen.
fn convert_origin(clock: &Clock, origin: &mut [Value]) -> Result<()> {
    origin[1] = clock.creation_time(origin[1].unsigned()?);
    if origin[0].is_nil() { Ok(()) } else { ledger::convert_network(&mut origin[0]) }
}

/// Returns the new name of a row with a network's share of a quota.
pub(super) fn rename_network_usage(name: &[u8]) -> Option<Vec<u8>> {
    let id = u64::from_be_bytes(name.strip_prefix(b"n")?.try_into().ok()?);
    Some([b"n", &ledger::network(id).to_be_bytes()[..]].concat())
}

/// Converts a message that changes a network's share of the space for anonymous data.
pub(super) fn convert_usage_change(message: &[u8]) -> Result<Change> {
    edit_struct(message, 2, |change| ledger::convert_network(&mut change[0])).map(Change::Replace)
}
