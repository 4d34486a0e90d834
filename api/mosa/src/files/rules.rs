//! What becomes of files.

use std::{ops::Range, time::Duration};

use heliograph_contracts::{
    entities::{EntityHandler, EntityKind, EntityMessage, HandlerError, Transaction, TxnError},
    model::{Blob, DeviceId, MessageId, Priority, UploadedBlob},
};
use serde::{Deserialize, Serialize};

use super::rows::{
    self, CHUNK_RANGE, ChunkRow, FILE_KIND, FileExpired, FileRow, RECIPIENT_RANGE, RecipientRow,
    UsageUpdate, chunk_key, recipient_key, usage_entity,
};
use crate::wire::write_json_string;

/// The largest file.
pub(crate) const MAX_FILE_BYTES: u64 = 2 * 1024 * 1024 * 1024;
/// Whom one file is for at most.
const MAX_RECIPIENTS: usize = 256;
/// Parts apart from each other that are remembered of a reader: as many as download managers fetch at once. Further
/// ones count as not sent, and the file stays until its time is over.
const MAX_DOWNLOADED_RANGES: usize = 16;
/// How long a file stays that was sent to all: a line may break when the last bytes are on it, and come back days
/// later.
const DOWNLOADED_TTL: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How long a file stays that is for nobody, after its last chunk.
const UNADDRESSED_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// Chunks that are forgotten in one change.
const DELETE_BATCH_SIZE: usize = 400;
/// Missing chunks that are named at most.
const MAX_REPORTED_MISSING: usize = 100;
/// How long nothing comes again under the id of a file that its sender took back: longer than somebody repeats it.
const CANCELLED_TOMBSTONE_TTL: Duration = Duration::from_secs(60 * 60);

/// Why a chunk is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FileError {
    /// Another chunk came under the same index, or with another number of chunks, or all have come.
    #[error("it came before, and was another one")]
    Conflict,
    /// The file would exceed [`MAX_FILE_BYTES`].
    #[error("it would be too large")]
    TooLarge,
    /// The file is for too many.
    #[error("it is for too many")]
    TooManyRecipients,
    /// The file's time is over.
    #[error("its time is over")]
    Expired,
    /// See [`Txn`].
    #[error(transparent)]
    Txn(#[from] TxnError),
}

/// A chunk that comes, and what comes with it.
#[derive(Clone, Debug)]
pub(super) struct IncomingChunk {
    pub(super) sender: DeviceId,
    /// Whether that registered within a day.
    pub(super) is_new_device: bool,
    /// How the message is called that tells of the file.
    pub(super) message_id: MessageId,
    /// What its sender calls it.
    pub(super) upload_id: String,
    pub(super) total_chunks: u32,
    pub(super) index: u32,
    pub(super) bytes: u64,
    pub(super) hash: [u8; 16],
    pub(super) attributes: FileAttributes,
}

/// What any chunk may say of the file.
#[derive(Clone, Debug)]
pub(super) struct FileAttributes {
    pub(super) recipient: Option<DeviceId>,
    pub(super) name: Option<String>,
    pub(super) mime: Option<String>,
    pub(super) priority: Priority,
    pub(super) ttl: Duration,
    pub(super) wants_receipt: bool,
}

/// How far a file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UploadProgress {
    pub(super) received_chunks: u32,
    pub(super) is_complete: bool,
    /// Whether it changed nothing: all of it had come before.
    pub(super) is_duplicate: bool,
    /// Whether the file holds the blob that came with it.
    pub(super) references_blob: bool,
    /// Whether the file is for nobody yet.
    pub(super) is_unaddressed: bool,
}

/// Takes a chunk: with its blob, or without where it has come before. `None` where it has to be uploaded first; then
/// it would be taken. Its recipient keeps it for `time_max`.
pub(super) fn add_chunk(
    txn: &mut Transaction<'_>,
    incoming: &IncomingChunk,
    max_ttl: Duration,
    uploaded: Option<&UploadedBlob>,
) -> Result<Option<UploadProgress>, FileError> {
    let IncomingChunk { attributes, index, hash, .. } = incoming;
    let mut references_blob = false;
    let existing = txn.get::<FileRow>("")?;
    let mut file = match existing.clone() {
        Some(file) if file.is_deleting => return Err(FileError::Expired),
        Some(file) if file.total_chunks != incoming.total_chunks => {
            return Err(FileError::Conflict);
        }
        Some(file) => file,
        None => new_file_row(txn, incoming, max_ttl)?,
    };
    match txn.get::<ChunkRow>(chunk_key(*index))? {
        Some(chunk) if chunk.hash == *hash => {}
        Some(_) => return Err(FileError::Conflict),
        None if file.received_chunks == file.total_chunks
            || has_index_base_conflict(txn, incoming)? =>
        {
            return Err(FileError::Conflict);
        }
        None if file.bytes + incoming.bytes > MAX_FILE_BYTES => return Err(FileError::TooLarge),
        None => {
            let Some(uploaded) = uploaded else { return Ok(None) };
            references_blob = true;
            txn.put_blob(chunk_key(*index), uploaded, |blob| ChunkRow { blob, hash: *hash });
            file.received_chunks += 1;
            file.bytes += incoming.bytes;
            let delta_bytes = i64::try_from(incoming.bytes).unwrap_or(i64::MAX);
            txn.send_to_entity(
                &usage_entity(&file.sender),
                &UsageUpdate { delta_bytes, is_deleted: false },
            );
        }
    }
    if let Some(name) = &attributes.name {
        file.name.clone_from(name);
    }
    if let Some(mime) = &attributes.mime {
        file.mime.clone_from(mime);
    }
    file.wants_receipt |= attributes.wants_receipt;
    let has_new_recipient = match &attributes.recipient {
        Some(recipient) => add_recipient(txn, recipient)?,
        None => false,
    };
    if has_new_recipient {
        extend_expiry(txn, &file, max_ttl)?;
    }
    file.is_unaddressed &= attributes.recipient.is_none();
    if file.is_unaddressed && references_blob {
        let remaining = remaining_ttl(txn, &file)?;
        txn.set_timer("over", UNADDRESSED_TTL.min(remaining), &FileExpired);
    }
    let is_changed = existing.as_ref() != Some(&file);
    if is_changed {
        txn.put("", &file);
    }
    let is_duplicate = !is_changed && !has_new_recipient;
    Ok(Some(UploadProgress {
        received_chunks: file.received_chunks,
        is_complete: file.is_complete(),
        is_duplicate,
        references_blob,
        is_unaddressed: file.is_unaddressed,
    }))
}

/// Whether others count from 0 and this one from 1, or the other way round.
fn has_index_base_conflict(
    txn: &mut Transaction<'_>,
    incoming: &IncomingChunk,
) -> Result<bool, TxnError> {
    let other = match incoming.index {
        0 => incoming.total_chunks,
        index if index == incoming.total_chunks => 0,
        _ => return Ok(false),
    };
    Ok(txn.get::<ChunkRow>(chunk_key(other))?.is_some())
}

fn new_file_row(
    txn: &mut Transaction<'_>,
    incoming: &IncomingChunk,
    max_ttl: Duration,
) -> Result<FileRow, TxnError> {
    let ttl_ms =
        u64::try_from(incoming.attributes.ttl.min(max_ttl).as_millis()).unwrap_or(u64::MAX);
    Ok(FileRow {
        sender: incoming.sender.clone(),
        message_id: incoming.message_id.clone(),
        upload_id: incoming.upload_id.clone(),
        total_chunks: incoming.total_chunks,
        received_chunks: 0,
        bytes: 0,
        name: String::new(),
        mime: String::new(),
        priority: incoming.attributes.priority,
        expires_ms: txn.shard_time()?.saturating_add(ttl_ms),
        is_deleting: false,
        is_cancelled: false,
        wants_receipt: false,
        is_unaddressed: true,
    })
}

/// Lets one more device fetch the file; answers whether it is new.
fn add_recipient(txn: &mut Transaction<'_>, recipient: &DeviceId) -> Result<bool, FileError> {
    let row_key = recipient_key(recipient);
    if txn.get::<RecipientRow>(&row_key)?.is_some() {
        return Ok(false);
    }
    if list_recipients(txn)?.len() >= MAX_RECIPIENTS {
        return Err(FileError::TooManyRecipients);
    }
    let device = recipient.clone();
    txn.put(
        row_key,
        &RecipientRow {
            device,
            is_notified: false,
            has_downloaded: false,
            downloaded_ranges: Vec::new(),
        },
    );
    Ok(true)
}

/// Has a file stay that is for one more, who keeps it for `time_max`: where others had fetched it its end came nearer.
/// For an id that is nobody's it stays no longer than it would have.
fn extend_expiry(
    txn: &mut Transaction<'_>,
    file: &FileRow,
    max_ttl: Duration,
) -> Result<(), TxnError> {
    let remaining = remaining_ttl(txn, file)?;
    if file.is_unaddressed || max_ttl >= remaining {
        txn.set_timer("over", remaining.min(max_ttl), &FileExpired);
    }
    Ok(())
}

/// A file that gets recipients after its chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UnaddressedFile {
    pub(super) sender: DeviceId,
    /// What all of it takes, as far as is known.
    pub(super) bytes: u64,
    /// Those whom it is not for yet.
    pub(super) recipients: Vec<DeviceId>,
}

/// Whom of `recipients` a file is not for yet.
pub(super) fn find_new_recipients(
    txn: &mut Transaction<'_>,
    recipients: &[DeviceId],
) -> Result<Option<UnaddressedFile>, TxnError> {
    let Some(file) = txn.get::<FileRow>("")?.filter(|file| !file.is_deleting) else {
        return Ok(None);
    };
    let mut new_recipients = recipients.to_vec();
    let existing = list_recipients(txn)?;
    new_recipients.retain(|other| existing.iter().all(|row| row.device != *other));
    let bytes = file.bytes * u64::from(file.total_chunks) / u64::from(file.received_chunks.max(1));
    Ok(Some(UnaddressedFile { sender: file.sender, bytes, recipients: new_recipients }))
}

/// Some got a message under the id of the upload: the file is for them as well, as many as it may be for. Each keeps it
/// for so long.
pub(super) fn add_recipients(
    txn: &mut Transaction<'_>,
    recipients: &[(DeviceId, Duration)],
) -> Result<(), FileError> {
    let Some(file) = txn.get::<FileRow>("")?.filter(|file| !file.is_deleting) else {
        return Ok(());
    };
    let mut longest_ttl = None;
    for (recipient, max_ttl) in recipients {
        match add_recipient(txn, recipient) {
            Ok(true) => longest_ttl = longest_ttl.max(Some(*max_ttl)),
            Ok(false) | Err(FileError::TooManyRecipients) => {}
            Err(error) => return Err(error),
        }
    }
    let Some(longest_ttl) = longest_ttl else { return Ok(()) };
    extend_expiry(txn, &file, longest_ttl)?;
    if file.is_unaddressed {
        txn.put("", &FileRow { is_unaddressed: false, ..file });
    }
    Ok(())
}

/// A recipient takes nothing from the file's sender. Where it was for nobody else it does not stay for long.
pub(super) fn remove_rejecting_recipient(
    txn: &mut Transaction<'_>,
    recipient: &DeviceId,
) -> Result<(), TxnError> {
    txn.delete(recipient_key(recipient));
    let Some(file) = txn.get::<FileRow>("")?.filter(|file| !file.is_deleting) else {
        return Ok(());
    };
    if list_recipients(txn)?.is_empty() {
        let remaining = remaining_ttl(txn, &file)?;
        txn.set_timer("over", UNADDRESSED_TTL.min(remaining), &FileExpired);
        txn.put("", &FileRow { is_unaddressed: true, ..file });
    }
    Ok(())
}

fn list_recipients(txn: &mut Transaction<'_>) -> Result<Vec<RecipientRow>, TxnError> {
    let found = txn.scan::<RecipientRow>(RECIPIENT_RANGE[0], RECIPIENT_RANGE[1], usize::MAX)?;
    Ok(found.into_iter().map(|(_, row)| row).collect())
}

/// How long the file stays at most.
fn remaining_ttl(txn: &mut Transaction<'_>, file: &FileRow) -> Result<Duration, TxnError> {
    Ok(Duration::from_millis(file.expires_ms.saturating_sub(txn.shard_time()?)))
}

/// What some recipients have yet to learn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingNotifications {
    pub(super) sender: DeviceId,
    pub(super) message_id: MessageId,
    pub(super) priority: Priority,
    pub(super) ttl: Duration,
    /// What a recipient learns of the file, as members of a JSON object.
    pub(super) extra_fields: String,
    pub(super) recipients: Vec<DeviceId>,
    /// What its sender calls it, if it wants to know what becomes of it.
    pub(super) receipt_for: Option<MessageId>,
    pub(super) bytes: u64,
}

/// Who is to be told of the file, once it is whole.
pub(super) fn pending_notifications(
    txn: &mut Transaction<'_>,
) -> Result<Option<PendingNotifications>, TxnError> {
    let Some(file) = txn.get::<FileRow>("")?.filter(FileRow::is_complete) else { return Ok(None) };
    let recipients = list_recipients(txn)?.into_iter().filter(|row| !row.is_notified);
    Ok(Some(PendingNotifications {
        recipients: recipients.map(|row| row.device).collect(),
        ttl: remaining_ttl(txn, &file)?.max(Duration::from_secs(1)),
        extra_fields: file_fields_json(&file),
        bytes: file.bytes,
        receipt_for: file.wants_receipt.then(|| MessageId::new(&file.upload_id).ok()).flatten(),
        sender: file.sender,
        message_id: file.message_id,
        priority: file.priority,
    }))
}

fn file_fields_json(file: &FileRow) -> String {
    let mut out = Vec::new();
    let texts =
        [("file_name", &file.name), ("mime_type", &file.mime), ("upload_id", &file.upload_id)];
    for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        write_json_string(&mut out, name);
        out.push(b':');
        write_json_string(&mut out, text);
        out.push(b',');
    }
    out.extend_from_slice(format!("\"size\":{}", file.bytes).as_bytes());
    String::from_utf8(out).expect("JSON is text")
}

/// Notes that a recipient was told.
pub(super) fn mark_notified(
    txn: &mut Transaction<'_>,
    recipient: &DeviceId,
) -> Result<(), TxnError> {
    if let Some(found) = txn.get::<RecipientRow>(recipient_key(recipient))? {
        txn.put(recipient_key(recipient), &RecipientRow { is_notified: true, ..found });
    }
    Ok(())
}

/// The indexes that are missing, the first hundred of them. `last` is that of the last chunk: who counts from 1 ends
/// at the number of chunks.
pub(super) fn missing_chunks(
    txn: &mut Transaction<'_>,
    total_chunks: u32,
    last: u32,
) -> Result<Vec<u32>, TxnError> {
    let found = txn.scan::<ChunkRow>(CHUNK_RANGE[0], CHUNK_RANGE[1], usize::MAX)?;
    let found: Vec<u32> = found.iter().filter_map(|(key, _)| rows::parse_chunk_key(key)).collect();
    let first = u32::from(last == total_chunks);
    let expected = first..first + total_chunks;
    Ok(expected
        .filter(|index| found.binary_search(index).is_err())
        .take(MAX_REPORTED_MISSING)
        .collect())
}

/// A whole file, if `device` may fetch it; and whether it is yet to do so: its sender has it.
pub(super) fn find_downloadable(
    txn: &mut Transaction<'_>,
    device: &DeviceId,
) -> Result<Option<(FileRow, bool)>, TxnError> {
    let Some(file) = txn.get::<FileRow>("")?.filter(FileRow::is_complete) else { return Ok(None) };
    let row = txn.get::<RecipientRow>(recipient_key(device))?;
    let can_download = row.is_some() || file.sender == *device;
    Ok(can_download.then_some((file, row.is_some_and(|row| !row.has_downloaded))))
}

/// The chunks of a whole file, in order.
pub(super) fn list_blobs(txn: &mut Transaction<'_>) -> Result<Vec<Blob>, TxnError> {
    let chunks = txn.scan::<ChunkRow>(CHUNK_RANGE[0], CHUNK_RANGE[1], usize::MAX)?;
    Ok(chunks.into_iter().map(|(_, chunk)| chunk.blob).collect())
}

/// Notes that a device was sent a part of the file. Once all have it whole its end comes nearer.
pub(super) fn record_download(
    txn: &mut Transaction<'_>,
    device: &DeviceId,
    range: &Range<u64>,
) -> Result<(), TxnError> {
    let (row_key, file) = (recipient_key(device), txn.get::<FileRow>("")?);
    let (Some(file), Some(found)) = (file, txn.get::<RecipientRow>(&row_key)?) else {
        return Ok(());
    };
    let ranges = merge_range(&found.downloaded_ranges, range);
    if ranges == found.downloaded_ranges {
        return Ok(());
    }
    let has_downloaded = ranges == [(0, file.bytes)];
    txn.put(&row_key, &RecipientRow { has_downloaded, downloaded_ranges: ranges, ..found });
    if has_downloaded && list_recipients(txn)?.iter().all(|row| row.has_downloaded) {
        let remaining = remaining_ttl(txn, &file)?;
        txn.set_timer("over", DOWNLOADED_TTL.min(remaining), &FileExpired);
    }
    Ok(())
}

/// The parts and one more, those that touch as one.
fn merge_range(ranges: &[(u64, u64)], range: &Range<u64>) -> Vec<(u64, u64)> {
    let mut ranges = [ranges, &[(range.start, range.end)]].concat();
    ranges.sort_unstable();
    ranges.dedup_by(|next, previous| {
        let touches = next.0 <= previous.1;
        if touches {
            previous.1 = previous.1.max(next.1);
        }
        touches
    });
    ranges.truncate(MAX_DOWNLOADED_RANGES);
    ranges
}

/// Its sender takes the file back from somebody who has not heard of it, or from nobody in particular where it is for
/// nobody yet. Answers whether there was something to take back. Without recipients it goes.
pub(super) fn cancel_for_recipient(
    txn: &mut Transaction<'_>,
    sender: &DeviceId,
    recipient: &DeviceId,
) -> Result<bool, TxnError> {
    let file = txn.get::<FileRow>("")?.filter(|file| !file.is_deleting && file.sender == *sender);
    let Some(file) = file else { return Ok(false) };
    let mut remaining_recipients = list_recipients(txn)?;
    let has_no_recipients = remaining_recipients.is_empty();
    remaining_recipients.retain(|other| other.device != *recipient);
    if !has_no_recipients && txn.get::<RecipientRow>(recipient_key(recipient))?.is_none() {
        return Ok(false);
    }
    txn.delete(recipient_key(recipient));
    if remaining_recipients.is_empty() {
        txn.put("", &FileRow { is_deleting: true, is_cancelled: true, ..file });
        txn.set_timer("over", Duration::ZERO, &FileExpired);
    }
    Ok(true)
}

/// Files, whose time ends.
pub(crate) struct FileHandler;

impl EntityHandler for FileHandler {
    fn kind(&self) -> EntityKind {
        FILE_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let FileExpired = message.decode()?;
        let Some(mut file) = txn.get::<FileRow>("")? else { return Ok(()) };
        let chunks = txn.scan::<ChunkRow>(CHUNK_RANGE[0], CHUNK_RANGE[1], DELETE_BATCH_SIZE)?;
        let freed: u64 = chunks.iter().map(|(_, chunk)| chunk.blob.bytes).sum();
        let is_last_batch = chunks.len() < DELETE_BATCH_SIZE;
        let update = UsageUpdate { delta_bytes: -i64::try_from(freed)?, is_deleted: is_last_batch };
        txn.send_to_entity(&usage_entity(&file.sender), &update);
        for (row_key, _) in chunks {
            txn.delete(row_key);
        }
        if !is_last_batch {
            file.is_deleting = true;
            txn.put("", &file);
            txn.set_timer("over", Duration::ZERO, &FileExpired);
            return Ok(());
        }
        for recipient in list_recipients(txn)? {
            txn.delete(recipient_key(&recipient.device));
        }
        if file.is_cancelled {
            // Nothing is remembered of it but that it was there.
            let (name, mime, upload_id) = Default::default();
            txn.put("", &FileRow { name, mime, upload_id, is_cancelled: false, ..file });
            txn.set_timer("over", CANCELLED_TOMBSTONE_TTL, &FileExpired);
        } else {
            txn.delete("");
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
