//! What becomes of files.

use std::{ops::Range, time::Duration};

use heliograph_cluster_api::{
    entities::{EntityHandler, EntityKind, EntityMessage, HandlerError, Transaction, TxnError},
    model::{Blob, DeviceId, MessageId, Priority, UploadedBlob},
};
use serde::{Deserialize, Serialize};

use super::rows::{
    self, CHUNK_RANGE, ChunkRow, FILE_KIND, FileExpired, FileRow, RECIPIENT_RANGE, RecipientRow,
    UsageUpdate, chunk_key, recipient_key, usage_entity,
};
use crate::wire::message::write_json_string;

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
mod tests {
    use heliograph_cluster_api::entities::{ChangeSet, EntityId, OutboxMessage, TestEntity};

    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    fn device(name: &str) -> DeviceId {
        DeviceId::new(name).unwrap()
    }

    fn entity() -> EntityId {
        rows::file_entity(&"ab".repeat(16)).unwrap()
    }

    fn incoming_chunk(index: u32, total_chunks: u32, recipient: Option<&str>) -> IncomingChunk {
        IncomingChunk {
            sender: device("alice"),
            is_new_device: false,
            message_id: MessageId::new("m").unwrap(),
            upload_id: "u".into(),
            total_chunks,
            index,
            bytes: 10,
            hash: [index as u8; 16],
            attributes: FileAttributes {
                recipient: recipient.map(device),
                name: None,
                mime: None,
                priority: Priority::Normal,
                ttl: Duration::from_secs(30 * 24 * 60 * 60),
                wants_receipt: false,
            },
        }
    }

    fn uploaded(number: u32) -> UploadedBlob {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&number.to_be_bytes());
        let blob = Blob { id, key: [2; 32], bytes: 10 };
        UploadedBlob { blob, root: [0; 32], replicas: vec![1], from_new_device: false }
    }

    fn upload(
        file: &mut TestEntity,
        incoming: &IncomingChunk,
    ) -> Result<(UploadProgress, ChangeSet), FileError> {
        let op = |txn: &mut Transaction<'_>| {
            add_chunk(txn, incoming, Duration::MAX, Some(&uploaded(incoming.index)))
        };
        file.transact(op).map(|(progress, change)| (progress.unwrap(), change))
    }

    /// Who is to be told, and what. They are told.
    fn notify_recipients(file: &mut TestEntity) -> Vec<(String, String)> {
        let Some(pending) = file.transact(pending_notifications).unwrap().0 else {
            return Vec::new();
        };
        let notify = |recipient: &DeviceId| {
            file.transact(|txn| mark_notified(txn, recipient)).unwrap();
            (recipient.as_str().to_owned(), pending.extra_fields.clone())
        };
        pending.recipients.iter().map(notify).collect()
    }

    /// By how much the sender's account changes.
    fn usage_delta(change: &ChangeSet) -> i64 {
        let delta = |message: &OutboxMessage| match message {
            OutboxMessage::Entity(to, body) if *to == usage_entity(&device("alice")) => Some(
                EntityMessage::new(entity(), body.clone())
                    .decode::<UsageUpdate>()
                    .unwrap()
                    .delta_bytes,
            ),
            _ => None,
        };
        change.outbox.iter().filter_map(delta).sum()
    }

    /// After how many days it ends, where that changes.
    fn expiry_days(change: &ChangeSet) -> Option<u64> {
        let timer = change.timers.iter().find(|timer| timer.name == "over");
        timer.and_then(|timer| timer.schedule.as_ref()).map(|(after_ms, _)| after_ms / DAY_MS)
    }

    #[test]
    fn reordered_and_duplicate_chunks_notify_each_recipient_once() {
        let mut file = TestEntity::new(entity());
        let (progress, change) = upload(&mut file, &incoming_chunk(3, 3, Some("bob"))).unwrap();
        let (is_complete, is_duplicate, is_unaddressed) = (false, false, false);
        assert_eq!(
            progress,
            UploadProgress {
                received_chunks: 1,
                is_complete,
                is_duplicate,
                references_blob: true,
                is_unaddressed
            }
        );
        assert_eq!((notify_recipients(&mut file), usage_delta(&change)), (vec![], 10));
        assert_eq!(
            file.transact(|txn| missing_chunks(txn, 3, 3)).unwrap().0,
            [1, 2],
            "who counts from 1"
        );
        assert_eq!(file.transact(|txn| missing_chunks(txn, 3, 2)).unwrap().0, [0, 1, 2]);

        let duplicate = incoming_chunk(3, 3, None);
        let (progress, change) =
            file.transact(|txn| add_chunk(txn, &duplicate, Duration::MAX, None)).unwrap();
        assert!(progress.unwrap().is_duplicate && change.is_empty());
        let new = file
            .transact(|txn| add_chunk(txn, &incoming_chunk(1, 3, None), Duration::MAX, None))
            .unwrap()
            .0;
        assert_eq!(new, None, "it has to be uploaded first");

        let mut named = incoming_chunk(1, 3, None);
        named.attributes.name = Some("the \"sea\".jpg".into());
        upload(&mut file, &named).unwrap();
        assert!(upload(&mut file, &incoming_chunk(2, 3, None)).unwrap().0.is_complete);
        let expected = r#""file_name":"the \"sea\".jpg","upload_id":"u","size":30"#;
        assert_eq!(notify_recipients(&mut file), [("bob".to_owned(), expected.to_owned())]);

        // Another one learns of it later, and nobody twice.
        assert!(!upload(&mut file, &incoming_chunk(2, 3, Some("carol"))).unwrap().0.is_duplicate);
        assert_eq!(notify_recipients(&mut file), [("carol".to_owned(), expected.to_owned())]);
        let (progress, change) = upload(&mut file, &incoming_chunk(2, 3, Some("carol"))).unwrap();
        assert!(progress.is_duplicate && change.is_empty());
        assert_eq!(notify_recipients(&mut file), []);
    }

    #[test]
    fn unaddressed_file_expires_early_until_recipient_is_added() {
        let mut file = TestEntity::new(entity());
        for index in 0..2 {
            let (progress, change) = upload(&mut file, &incoming_chunk(index, 2, None)).unwrap();
            assert_eq!(
                (progress.is_unaddressed, expiry_days(&change)),
                (true, Some(1)),
                "it goes after a day"
            );
        }
        assert_eq!(notify_recipients(&mut file), []);
        let days = |days| Duration::from_millis(days * DAY_MS);
        let cases = [
            ("nobody", 1, 1, Some(1)),
            ("nobody-else", 1, 1, None),
            ("bob", 100, 1, Some(30)),
            ("bob", 100, 0, None),
            ("carol", 100, 1, Some(30)),
        ];
        for (name, ttl_days, notified, expected_days) in cases {
            let change = file
                .transact(|txn| add_recipients(txn, &[(device(name), days(ttl_days))]))
                .unwrap()
                .1;
            assert_eq!(
                (notify_recipients(&mut file).len(), expiry_days(&change)),
                (notified, expected_days),
                "{name}"
            );
        }
        for name in ["nobody", "nobody-else"] {
            file.transact(|txn| remove_rejecting_recipient(txn, &device(name))).unwrap();
        }
        assert!(!upload(&mut file, &incoming_chunk(0, 2, None)).unwrap().0.is_unaddressed);
        // Who takes nothing from its sender is no reason to keep it.
        for (name, expected_days) in [("bob", None), ("carol", Some(1))] {
            let change =
                file.transact(|txn| remove_rejecting_recipient(txn, &device(name))).unwrap().1;
            assert_eq!(expiry_days(&change), expected_days, "{name}");
        }
    }

    #[test]
    fn recipient_beyond_limit_is_rejected() {
        let mut file = TestEntity::new(entity());
        for number in 0..MAX_RECIPIENTS {
            upload(&mut file, &incoming_chunk(0, 2, Some(&format!("reader-{number}")))).unwrap();
        }
        let result = upload(&mut file, &incoming_chunk(0, 2, Some("one more"))).map(drop);
        assert_eq!(result, Err(FileError::TooManyRecipients));
    }

    #[test]
    fn conflicting_or_oversized_chunk_is_rejected() {
        let mut file = TestEntity::new(entity());
        upload(&mut file, &incoming_chunk(0, 2, None)).unwrap();
        let other = IncomingChunk { hash: [9; 16], ..incoming_chunk(0, 2, None) };
        assert_eq!(upload(&mut file, &other).map(drop), Err(FileError::Conflict));
        assert_eq!(
            upload(&mut file, &incoming_chunk(1, 3, None)).map(drop),
            Err(FileError::Conflict)
        );
        assert_eq!(
            upload(&mut file, &incoming_chunk(2, 2, None)).map(drop),
            Err(FileError::Conflict),
            "from 0"
        );
        let large = IncomingChunk { bytes: MAX_FILE_BYTES, ..incoming_chunk(1, 2, None) };
        assert_eq!(
            file.transact(|txn| add_chunk(txn, &large, Duration::MAX, None)).map(drop),
            Err(FileError::TooLarge)
        );
        upload(&mut file, &incoming_chunk(1, 2, None)).unwrap();
        assert_eq!(
            upload(&mut file, &incoming_chunk(2, 2, None)).map(drop),
            Err(FileError::Conflict),
            "it is whole"
        );
    }

    #[test]
    fn only_sender_and_recipients_can_download_complete_file() {
        let mut file = TestEntity::new(entity());
        let find = |file: &mut TestEntity, name: &str| {
            file.transact(|txn| super::find_downloadable(txn, &device(name))).unwrap().0
        };
        upload(&mut file, &incoming_chunk(1, 2, Some("bob"))).unwrap();
        assert!(find(&mut file, "bob").is_none());
        upload(&mut file, &incoming_chunk(0, 2, None)).unwrap();
        assert!(find(&mut file, "bob").unwrap().1 && !find(&mut file, "alice").unwrap().1);
        assert_eq!(file.transact(list_blobs).unwrap().0, [uploaded(0).blob, uploaded(1).blob]);
        assert!(find(&mut file, "carol").is_none());
    }

    #[test]
    fn expiry_shortens_after_all_recipients_download() {
        let mut file = TestEntity::new(entity());
        let (_, change) = upload(&mut file, &incoming_chunk(0, 1, Some("bob"))).unwrap();
        assert_eq!(expiry_days(&change), Some(30));
        let (_, change) = upload(&mut file, &incoming_chunk(0, 1, Some("carol"))).unwrap();
        assert_eq!(expiry_days(&change), Some(30));
        let fetch = |file: &mut TestEntity, name: &str| {
            expiry_days(
                &file.transact(|txn| record_download(txn, &device(name), &(0..10))).unwrap().1,
            )
        };
        assert_eq!((fetch(&mut file, "bob"), fetch(&mut file, "alice")), (None, None));
        // A player looks at the end of a film first.
        for (range, days) in
            [(8..10, None), (0..3, None), (2..7, None), (3..4, None), (7..8, Some(7))]
        {
            let ((), change) =
                file.transact(|txn| record_download(txn, &device("carol"), &range)).unwrap();
            assert_eq!(expiry_days(&change), days, "{range:?}");
        }
        let (_, change) = upload(&mut file, &incoming_chunk(0, 1, Some("dave"))).unwrap();
        assert_eq!(expiry_days(&change), Some(30));
    }

    #[test]
    fn large_file_is_deleted_in_batches() {
        let mut file = TestEntity::new(entity());
        let total = 2 * DELETE_BATCH_SIZE as u32;
        for index in 0..total {
            upload(&mut file, &incoming_chunk(index, total, Some("bob"))).unwrap();
        }
        let mut freed = 0;
        let mut expire = |file: &mut TestEntity| {
            let expiry = EntityMessage::new(
                entity(),
                heliograph_cluster_api::entities::encode(&FileExpired),
            );
            let ((), change) = file.transact(|txn| FileHandler.on_message(txn, &expiry)).unwrap();
            freed += usage_delta(&change);
            change.timers.iter().any(|timer| timer.schedule.is_some())
        };
        assert!(expire(&mut file));
        assert_eq!(
            upload(&mut file, &incoming_chunk(0, total, None)).map(drop),
            Err(FileError::Expired)
        );
        assert!(expire(&mut file));
        assert!(!expire(&mut file));
        assert!(!expire(&mut file), "nothing is left to forget");
        assert_eq!(freed, -10 * i64::from(total));
        assert_eq!(file.get::<FileRow>("").unwrap(), None);
    }

    #[test]
    fn file_cancelled_for_all_recipients_is_deleted() {
        let (alice, bob, carol) = (device("alice"), device("bob"), device("carol"));
        let mut file = TestEntity::new(entity());
        upload(&mut file, &incoming_chunk(0, 2, Some("bob"))).unwrap();
        upload(&mut file, &incoming_chunk(0, 2, Some("carol"))).unwrap();
        let cancel = |file: &mut TestEntity, name: &DeviceId, recipient: &DeviceId| {
            file.transact(|txn| cancel_for_recipient(txn, name, recipient)).unwrap().0
        };
        assert!(!cancel(&mut file, &bob, &carol), "it is another's");
        assert!(!cancel(&mut file, &alice, &device("dave")));
        assert!(cancel(&mut file, &alice, &carol));
        upload(&mut file, &incoming_chunk(1, 2, None)).unwrap();
        assert_eq!(notify_recipients(&mut file).len(), 1, "bob's is whole");
        assert!(cancel(&mut file, &alice, &bob) && !cancel(&mut file, &alice, &bob));
        let expiry =
            EntityMessage::new(entity(), heliograph_cluster_api::entities::encode(&FileExpired));
        let ((), change) = file.transact(|txn| FileHandler.on_message(txn, &expiry)).unwrap();
        assert_eq!(usage_delta(&change), -20);
        assert_eq!(
            upload(&mut file, &incoming_chunk(0, 2, None)).map(drop),
            Err(FileError::Expired)
        );
        file.transact(|txn| FileHandler.on_message(txn, &expiry)).unwrap();
        assert_eq!(file.get::<FileRow>("").unwrap(), None);

        // One that is for nobody yet.
        upload(&mut file, &incoming_chunk(0, 2, None)).unwrap();
        assert!(cancel(&mut file, &alice, &bob));
    }
}
