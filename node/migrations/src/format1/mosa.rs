//! Converts the entities of MOSA: files, takeover requests and key packages.

use rmpv::Value::{self, Nil};

use super::{
    Result,
    keys::{Entity, kind},
    ledger::UNATTRIBUTED_NETWORK,
    shard::{Change, Shard},
    values::{self, Shape as _, array, edit_struct},
};

/// The recipient that stood for all groups that a file was shared with.
const GROUP_RECIPIENT: &str = " groups";
/// The number of fields of a file row in format 2.
const FILE_FIELDS: usize = 21;
/// The position of `is_shared` in a file row of format 2.
const IS_SHARED: usize = 17;
/// The position of `expires_ms` in a file row.
const EXPIRES_MS: usize = 9;

/// Converts the data row `name` of `entity`.
pub(super) fn convert_row(
    shard: &Shard<'_>,
    entity: Entity<'_>,
    name: &[u8],
    row: &[u8],
) -> Result<Change> {
    let row = match (entity.kind, name) {
        (kind::FILE, b"") => edit_struct(row, 16, |file| convert_file(file, shard.clock.now_ms))?,
        (kind::FILE, [b'r', b'/', ..]) => return convert_recipient(shard, entity, row),
        // In format 2, a ban deletes the device's files without a marker, and no count is 0.
        (kind::FILE_USAGE, b"banned") => return Ok(Change::Remove),
        (kind::FILE_USAGE, b"files") if values::decode(row)?.signed()? <= 0 => {
            return Ok(Change::Remove);
        }
        (kind::TAKEOVER_LIST, _) => edit_struct(row, 3, |request| {
            request.push(UNATTRIBUTED_NETWORK.into());
            Ok(())
        })?,
        (kind::KEY_PACKAGES, b"") => edit_struct(row, 8, |stock| {
            stock[7].fields(3)?.remove(0); // allowances.strangers
            Ok(())
        })?,
        _ => return Ok(Change::Keep),
    };
    Ok(Change::Replace(row))
}

fn convert_file(file: &mut Vec<Value>, now_ms: u64) -> Result<()> {
    let (expires_ms, is_unaddressed) = (file[EXPIRES_MS].unsigned()?, file[13].flag()?);
    // attempts.is_cancelled and attempts.started_seconds
    file[14].fields(5)?.splice(3..3, [false.into(), Nil]);
    file.insert(14, (!is_unaddressed).into()); // has_named_recipient
    let ttl = array![expires_ms.saturating_sub(now_ms) / 1000, 0];
    // `created_ms` only forms the ETag, as `expires_ms` did, so a download can be resumed.
    let (is_shared, created_ms, dedup_until_ms) = (false, expires_ms, 0);
    file.extend([is_shared.into(), created_ms.into(), ttl, dedup_until_ms.into()]);
    Ok(())
}

fn convert_recipient(shard: &Shard<'_>, entity: Entity<'_>, row: &[u8]) -> Result<Change> {
    let file = entity.row(b"");
    if values::decode(row)?[0].text()? == GROUP_RECIPIENT {
        shard.output.update(&file, FILE_FIELDS, |file| {
            file[IS_SHARED] = true.into();
            Ok(())
        })?;
        return Ok(Change::Remove);
    }
    let expires = shard.output.get(&file)?.map_or(Ok(0), |file| file[EXPIRES_MS].unsigned())?;
    // device, is_notified, has_downloaded, downloaded_ranges
    let row = edit_struct(row, 4, |recipient| {
        recipient.insert(2, Nil); // registration_id
        // message_id, expires, added_seconds, cancelled_at
        recipient.extend([Nil, expires.into(), 0.into(), Nil]);
        Ok(())
    });
    row.map(Change::Replace)
}

/// Returns the timer that deletes a sender's list of uploads, which was that list's only message.
pub(super) fn idle_timer() -> Result<Change> {
    values::encode_variant(&["Idle"], "Idle", None).map(Change::Replace)
}
