//! What becomes of files.

use std::{ops::Range, time::Duration};

use heliograph_contracts::{
    entities::{Domain, EntityKind, Failure, Message, Rows, Stop},
    model::{Blob, DeviceId, MessageId, Priority, Uploaded},
};
use serde::{Deserialize, Serialize};

use super::rows::{
    self, CHUNKS, Chunk, FILE, File, Over, READERS, Reader, Told, chunk, reader, stored,
};
use crate::wire::write_text;

/// The largest file.
pub(crate) const FILE_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// Whom one file is for at most.
const READERS_MAX: usize = 256;
/// Parts apart from each other that are remembered of a reader: as many as download managers fetch at once. Further
/// ones count as not sent, and the file stays until its time is over.
const PARTS_MAX: usize = 16;
/// How long a file stays that was sent to all: a line may break when the last bytes are on it, and come back days
/// later.
const FETCHED: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// How long a file stays that is for nobody, after its last chunk.
const FORSAKEN: Duration = Duration::from_secs(24 * 60 * 60);
/// Chunks that are forgotten in one change.
const FORGOTTEN_AT_ONCE: usize = 400;
/// Missing chunks that are named at most.
const MISSING_MAX: usize = 100;
/// How long nothing comes again under the id of a file that its sender took back: longer than somebody repeats it.
const TAKEN_BACK: Duration = Duration::from_secs(60 * 60);

/// Why a chunk is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    /// Another chunk came under the same index, or with another number of chunks, or all have come.
    #[error("it came before, and was another one")]
    Conflict,
    /// The file would exceed [`FILE_BYTES_MAX`].
    #[error("it would be too large")]
    TooLarge,
    /// The file is for too many.
    #[error("it is for too many")]
    TooMany,
    /// The file's time is over.
    #[error("its time is over")]
    Gone,
    /// See [`Stop`].
    #[error(transparent)]
    Stop(#[from] Stop),
}

/// A chunk that comes, and what comes with it.
#[derive(Clone, Debug)]
pub(super) struct Arrival {
    pub(super) sender: DeviceId,
    /// Whether that registered within a day.
    pub(super) is_newcomer: bool,
    /// How the message is called that tells of the file.
    pub(super) message_id: MessageId,
    /// What its sender calls it.
    pub(super) upload_id: String,
    pub(super) total: u32,
    pub(super) index: u32,
    pub(super) bytes: u64,
    pub(super) hash: [u8; 16],
    pub(super) about: About,
}

/// What any chunk may say of the file.
#[derive(Clone, Debug)]
pub(super) struct About {
    pub(super) recipient: Option<DeviceId>,
    pub(super) name: Option<String>,
    pub(super) mime: Option<String>,
    pub(super) priority: Priority,
    pub(super) ttl: Duration,
    pub(super) wants_receipt: bool,
}

/// How far a file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) chunks: u32,
    pub(super) is_whole: bool,
    /// Whether it changed nothing: all of it had come before.
    pub(super) is_known: bool,
    /// Whether the file holds the blob that came with it.
    pub(super) holds: bool,
    /// Whether the file is for nobody yet.
    pub(super) is_seeking: bool,
}

/// Takes a chunk: with its blob, or without where it has come before. `None` where it has to be uploaded first; then
/// it would be taken. Its recipient keeps it for `time_max`.
pub(super) fn add(
    rows: &mut Rows<'_>,
    arrival: &Arrival,
    time_max: Duration,
    uploaded: Option<&Uploaded>,
) -> Result<Option<Progress>, Refusal> {
    let Arrival { about, index, hash, .. } = arrival;
    let mut holds = false;
    let known = rows.get::<File>("")?;
    let mut file = match known.clone() {
        Some(file) if file.is_over => return Err(Refusal::Gone),
        Some(file) if file.total != arrival.total => return Err(Refusal::Conflict),
        Some(file) => file,
        None => begin(rows, arrival, time_max)?,
    };
    match rows.get::<Chunk>(chunk(*index))? {
        Some(chunk) if chunk.hash == *hash => {}
        Some(_) => return Err(Refusal::Conflict),
        None if file.chunks == file.total || is_behind(rows, arrival)? => {
            return Err(Refusal::Conflict);
        }
        None if file.bytes + arrival.bytes > FILE_BYTES_MAX => return Err(Refusal::TooLarge),
        None => {
            let Some(uploaded) = uploaded else { return Ok(None) };
            holds = true;
            rows.put_blob(chunk(*index), uploaded, |blob| Chunk { blob, hash: *hash });
            file.chunks += 1;
            file.bytes += arrival.bytes;
            let grown = i64::try_from(arrival.bytes).unwrap_or(i64::MAX);
            rows.post(&stored(&file.sender), &Told { grown, is_gone: false });
        }
    }
    if let Some(name) = &about.name {
        file.name.clone_from(name);
    }
    if let Some(mime) = &about.mime {
        file.mime.clone_from(mime);
    }
    file.wants_receipt |= about.wants_receipt;
    let is_for_another = match &about.recipient {
        Some(recipient) => address(rows, recipient)?,
        None => false,
    };
    if is_for_another {
        prolong(rows, &file, time_max)?;
    }
    file.is_seeking &= about.recipient.is_none();
    if file.is_seeking && holds {
        let left = left(rows, &file)?;
        rows.later("over", FORSAKEN.min(left), &Over);
    }
    let is_changed = known.as_ref() != Some(&file);
    if is_changed {
        rows.put("", &file);
    }
    let is_known = !is_changed && !is_for_another;
    Ok(Some(Progress {
        chunks: file.chunks,
        is_whole: file.is_whole(),
        is_known,
        holds,
        is_seeking: file.is_seeking,
    }))
}

/// Whether others count from 0 and this one from 1, or the other way round.
fn is_behind(rows: &mut Rows<'_>, arrival: &Arrival) -> Result<bool, Stop> {
    let other = match arrival.index {
        0 => arrival.total,
        index if index == arrival.total => 0,
        _ => return Ok(false),
    };
    Ok(rows.get::<Chunk>(chunk(other))?.is_some())
}

fn begin(rows: &mut Rows<'_>, arrival: &Arrival, time_max: Duration) -> Result<File, Stop> {
    let ttl_ms = u64::try_from(arrival.about.ttl.min(time_max).as_millis()).unwrap_or(u64::MAX);
    Ok(File {
        sender: arrival.sender.clone(),
        message_id: arrival.message_id.clone(),
        upload_id: arrival.upload_id.clone(),
        total: arrival.total,
        chunks: 0,
        bytes: 0,
        name: String::new(),
        mime: String::new(),
        priority: arrival.about.priority,
        expires_ms: rows.shard_time()?.saturating_add(ttl_ms),
        is_over: false,
        is_taken_back: false,
        wants_receipt: false,
        is_seeking: true,
    })
}

/// Lets one more device fetch the file; answers whether it is new.
fn address(rows: &mut Rows<'_>, recipient: &DeviceId) -> Result<bool, Refusal> {
    let place = reader(recipient);
    if rows.get::<Reader>(&place)?.is_some() {
        return Ok(false);
    }
    if readers(rows)?.len() >= READERS_MAX {
        return Err(Refusal::TooMany);
    }
    let device = recipient.clone();
    rows.put(place, &Reader { device, is_told: false, has_fetched: false, parts: Vec::new() });
    Ok(true)
}

/// Has a file stay that is for one more, who keeps it for `time_max`: where others had fetched it its end came nearer.
/// For an id that is nobody's it stays no longer than it would have.
fn prolong(rows: &mut Rows<'_>, file: &File, time_max: Duration) -> Result<(), Stop> {
    let left = left(rows, file)?;
    if file.is_seeking || time_max >= left {
        rows.later("over", left.min(time_max), &Over);
    }
    Ok(())
}

/// A file that gets recipients after its chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sought {
    pub(super) sender: DeviceId,
    /// What all of it takes, as far as is known.
    pub(super) bytes: u64,
    /// Those whom it is not for yet.
    pub(super) recipients: Vec<DeviceId>,
}

/// Whom of `recipients` a file is not for yet.
pub(super) fn unclaimed(
    rows: &mut Rows<'_>,
    recipients: &[DeviceId],
) -> Result<Option<Sought>, Stop> {
    let Some(file) = rows.get::<File>("")?.filter(|file| !file.is_over) else { return Ok(None) };
    let mut others = recipients.to_vec();
    let known = readers(rows)?;
    others.retain(|other| known.iter().all(|reader| reader.device != *other));
    let bytes = file.bytes * u64::from(file.total) / u64::from(file.chunks.max(1));
    Ok(Some(Sought { sender: file.sender, bytes, recipients: others }))
}

/// Some got a message under the id of the upload: the file is for them as well, as many as it may be for. Each keeps it
/// for so long.
pub(super) fn claim(
    rows: &mut Rows<'_>,
    recipients: &[(DeviceId, Duration)],
) -> Result<(), Refusal> {
    let Some(file) = rows.get::<File>("")?.filter(|file| !file.is_over) else { return Ok(()) };
    let mut longest = None;
    for (recipient, time_max) in recipients {
        match address(rows, recipient) {
            Ok(true) => longest = longest.max(Some(*time_max)),
            Ok(false) | Err(Refusal::TooMany) => {}
            Err(refusal) => return Err(refusal),
        }
    }
    let Some(longest) = longest else { return Ok(()) };
    prolong(rows, &file, longest)?;
    if file.is_seeking {
        rows.put("", &File { is_seeking: false, ..file });
    }
    Ok(())
}

/// A recipient takes nothing from the file's sender. Where it was for nobody else it does not stay for long.
pub(super) fn refused(rows: &mut Rows<'_>, recipient: &DeviceId) -> Result<(), Stop> {
    rows.delete(reader(recipient));
    let Some(file) = rows.get::<File>("")?.filter(|file| !file.is_over) else { return Ok(()) };
    if readers(rows)?.is_empty() {
        let left = left(rows, &file)?;
        rows.later("over", FORSAKEN.min(left), &Over);
        rows.put("", &File { is_seeking: true, ..file });
    }
    Ok(())
}

fn readers(rows: &mut Rows<'_>) -> Result<Vec<Reader>, Stop> {
    let found = rows.scan::<Reader>(READERS[0], READERS[1], usize::MAX)?;
    Ok(found.into_iter().map(|(_, reader)| reader).collect())
}

/// How long the file stays at most.
fn left(rows: &mut Rows<'_>, file: &File) -> Result<Duration, Stop> {
    Ok(Duration::from_millis(file.expires_ms.saturating_sub(rows.shard_time()?)))
}

/// What some recipients have yet to learn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tidings {
    pub(super) sender: DeviceId,
    pub(super) message_id: MessageId,
    pub(super) priority: Priority,
    pub(super) ttl: Duration,
    /// What a recipient learns of the file, as members of a JSON object.
    pub(super) members: String,
    pub(super) recipients: Vec<DeviceId>,
    /// What its sender calls it, if it wants to know what becomes of it.
    pub(super) receipt_for: Option<MessageId>,
    pub(super) bytes: u64,
}

/// Who is to be told of the file, once it is whole.
pub(super) fn untold(rows: &mut Rows<'_>) -> Result<Option<Tidings>, Stop> {
    let Some(file) = rows.get::<File>("")?.filter(File::is_whole) else { return Ok(None) };
    let recipients = readers(rows)?.into_iter().filter(|reader| !reader.is_told);
    Ok(Some(Tidings {
        recipients: recipients.map(|reader| reader.device).collect(),
        ttl: left(rows, &file)?.max(Duration::from_secs(1)),
        members: members(&file),
        bytes: file.bytes,
        receipt_for: file.wants_receipt.then(|| MessageId::new(&file.upload_id).ok()).flatten(),
        sender: file.sender,
        message_id: file.message_id,
        priority: file.priority,
    }))
}

fn members(file: &File) -> String {
    let mut out = Vec::new();
    let texts =
        [("file_name", &file.name), ("mime_type", &file.mime), ("upload_id", &file.upload_id)];
    for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        write_text(&mut out, name);
        out.push(b':');
        write_text(&mut out, text);
        out.push(b',');
    }
    out.extend_from_slice(format!("\"size\":{}", file.bytes).as_bytes());
    String::from_utf8(out).expect("JSON is text")
}

/// Notes that a recipient was told.
pub(super) fn is_told(rows: &mut Rows<'_>, recipient: &DeviceId) -> Result<(), Stop> {
    if let Some(found) = rows.get::<Reader>(reader(recipient))? {
        rows.put(reader(recipient), &Reader { is_told: true, ..found });
    }
    Ok(())
}

/// The indexes that are missing, the first hundred of them. `last` is that of the last chunk: who counts from 1 ends
/// at the number of chunks.
pub(super) fn missing(rows: &mut Rows<'_>, total: u32, last: u32) -> Result<Vec<u32>, Stop> {
    let found = rows.scan::<Chunk>(CHUNKS[0], CHUNKS[1], usize::MAX)?;
    let found: Vec<u32> = found.iter().filter_map(|(key, _)| rows::index(key)).collect();
    let first = u32::from(last == total);
    let all = first..first + total;
    Ok(all.filter(|index| found.binary_search(index).is_err()).take(MISSING_MAX).collect())
}

/// A whole file, if `device` may fetch it; and whether it is yet to do so: its sender has it.
pub(super) fn find(rows: &mut Rows<'_>, device: &DeviceId) -> Result<Option<(File, bool)>, Stop> {
    let Some(file) = rows.get::<File>("")?.filter(File::is_whole) else { return Ok(None) };
    let reader = rows.get::<Reader>(reader(device))?;
    let may_fetch = reader.is_some() || file.sender == *device;
    Ok(may_fetch.then_some((file, reader.is_some_and(|reader| !reader.has_fetched))))
}

/// The chunks of a whole file, in order.
pub(super) fn blobs(rows: &mut Rows<'_>) -> Result<Vec<Blob>, Stop> {
    let chunks = rows.scan::<Chunk>(CHUNKS[0], CHUNKS[1], usize::MAX)?;
    Ok(chunks.into_iter().map(|(_, chunk)| chunk.blob).collect())
}

/// Notes that a device was sent a part of the file. Once all have it whole its end comes nearer.
pub(super) fn fetched(
    rows: &mut Rows<'_>,
    device: &DeviceId,
    part: &Range<u64>,
) -> Result<(), Stop> {
    let (place, file) = (reader(device), rows.get::<File>("")?);
    let (Some(file), Some(found)) = (file, rows.get::<Reader>(&place)?) else { return Ok(()) };
    let parts = joined(&found.parts, part);
    if parts == found.parts {
        return Ok(());
    }
    let has_fetched = parts == [(0, file.bytes)];
    rows.put(&place, &Reader { has_fetched, parts, ..found });
    if has_fetched && readers(rows)?.iter().all(|reader| reader.has_fetched) {
        let left = left(rows, &file)?;
        rows.later("over", FETCHED.min(left), &Over);
    }
    Ok(())
}

/// The parts and one more, those that touch as one.
fn joined(parts: &[(u64, u64)], part: &Range<u64>) -> Vec<(u64, u64)> {
    let mut parts = [parts, &[(part.start, part.end)]].concat();
    parts.sort_unstable();
    parts.dedup_by(|next, before| {
        let touches = next.0 <= before.1;
        if touches {
            before.1 = before.1.max(next.1);
        }
        touches
    });
    parts.truncate(PARTS_MAX);
    parts
}

/// Its sender takes the file back from somebody who has not heard of it, or from nobody in particular where it is for
/// nobody yet. Answers whether there was something to take back. Without recipients it goes.
pub(super) fn take_back(
    rows: &mut Rows<'_>,
    sender: &DeviceId,
    recipient: &DeviceId,
) -> Result<bool, Stop> {
    let file = rows.get::<File>("")?.filter(|file| !file.is_over && file.sender == *sender);
    let Some(file) = file else { return Ok(false) };
    let mut others = readers(rows)?;
    let is_for_nobody = others.is_empty();
    others.retain(|other| other.device != *recipient);
    if !is_for_nobody && rows.get::<Reader>(reader(recipient))?.is_none() {
        return Ok(false);
    }
    rows.delete(reader(recipient));
    if others.is_empty() {
        rows.put("", &File { is_over: true, is_taken_back: true, ..file });
        rows.later("over", Duration::ZERO, &Over);
    }
    Ok(true)
}

/// Files, whose time ends.
pub(crate) struct Files;

impl Domain for Files {
    fn kind(&self) -> EntityKind {
        FILE
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let Over = message.read()?;
        let Some(mut file) = rows.get::<File>("")? else { return Ok(()) };
        let chunks = rows.scan::<Chunk>(CHUNKS[0], CHUNKS[1], FORGOTTEN_AT_ONCE)?;
        let freed: u64 = chunks.iter().map(|(_, chunk)| chunk.blob.bytes).sum();
        let is_all = chunks.len() < FORGOTTEN_AT_ONCE;
        let told = Told { grown: -i64::try_from(freed)?, is_gone: is_all };
        rows.post(&stored(&file.sender), &told);
        for (place, _) in chunks {
            rows.delete(place);
        }
        if !is_all {
            file.is_over = true;
            rows.put("", &file);
            rows.later("over", Duration::ZERO, &Over);
            return Ok(());
        }
        for one in readers(rows)? {
            rows.delete(reader(&one.device));
        }
        if file.is_taken_back {
            // Nothing is remembered of it but that it was there.
            let (name, mime, upload_id) = Default::default();
            rows.put("", &File { name, mime, upload_id, is_taken_back: false, ..file });
            rows.later("over", TAKEN_BACK, &Over);
        } else {
            rows.delete("");
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
