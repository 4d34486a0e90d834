//! `GET /api/v1/files/{file_id}`: all of a file or a part of it, piece by piece, so that no node ever has much of it in
//! memory.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use heliograph_contracts::{
    Feature, Principal,
    blobs::BlobError,
    entities::{EntityId, Rows},
    model::{Blob, DeviceId, PIECE_BYTES},
};
use heliograph_server::{Answer, Broken, Call, Content, Problem};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::Instant;

use super::{
    rows,
    rules::{fetched, find},
    store::Store,
};
use crate::{codes, gateway::Gateway};

/// How long a piece may take: two elections, and a node that is restarted.
const PATIENCE: Duration = Duration::from_secs(60);

impl Gateway {
    pub(crate) async fn fetch_file(&self, call: &mut Call) -> Result<Answer, Problem> {
        let principal = self.identify(call).await?;
        let device = &principal.device;
        let unknown = || {
            Problem::from(codes::NOT_FOUND)
                .detail("There is no such file for this device: it is over, or not whole yet.")
        };
        let holder = call.parameter("file").and_then(rows::file).ok_or_else(unknown)?;
        let found = self.entities.read(&holder, self.deadline(), |rows| find(rows, device)).await?;
        let found = match found {
            None => self.find_for_linked(&holder, device).await?,
            found => found,
        };
        let (file, is_new) = found.ok_or_else(unknown)?;
        // What is whole does not change any more.
        let tag = HeaderValue::from_str(&format!("\"{}\"", file.tag(&holder)));
        let tag = tag.expect("digits are a header value");
        if call.parts.headers.get(header::IF_NONE_MATCH).is_some_and(|known| *known == tag) {
            let mut response = Answer::new(Bytes::new().into());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            response.headers_mut().insert(header::ETAG, tag);
            return Ok(response);
        }
        let (status, range) = match wanted(&call.parts.headers, &tag, file.bytes) {
            Some(Ok(range)) => (StatusCode::PARTIAL_CONTENT, range),
            None => (StatusCode::OK, 0..file.bytes),
            Some(Err(NotThere)) => {
                let all = HeaderValue::from_str(&format!("bytes */{}", file.bytes));
                let all = all.expect("a number is a header value");
                return Err(
                    Problem::from(codes::RANGE_NOT_THERE).header(header::CONTENT_RANGE, all)
                );
            }
        };
        let blobs = match call.parts.method == Method::HEAD {
            true => Arc::default(),
            false => self.store.blobs_of(&holder, &file).await?,
        };
        let mut first = self.read_first_part(&holder, &blobs, &range).await?;
        let source = Arc::new(Source {
            store: self.store.clone(),
            reader: is_new.then(|| device.clone()),
            principal,
            start: range.start,
            holder,
            end: AtomicU64::new(range.start),
        });
        // One at a time: whoever reads slowly holds up nobody else.
        let pieces = stream::iter(parts(blobs, range.clone())).then(move |(blob, part, end)| {
            Arc::clone(&source).piece(blob, part, end, first.take())
        });
        let bytes = range.end - range.start;
        let mut response = Answer::new(Content::pieces(bytes, 2 * PIECE_BYTES, pieces));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        let mime = HeaderValue::from_str(&file.mime).ok().filter(|mime| !mime.is_empty());
        let mime = mime.unwrap_or(HeaderValue::from_static("application/octet-stream"));
        headers.insert(header::CONTENT_TYPE, mime);
        // A stranger made it: no browser shall take it for a page of ours.
        headers.insert(header::CONTENT_DISPOSITION, attachment(&file.name));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-store"));
        headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(header::ETAG, tag);
        if status == StatusCode::PARTIAL_CONTENT {
            let range = format!("bytes {}-{}/{}", range.start, range.end - 1, file.bytes);
            let range = HeaderValue::from_str(&range).expect("numbers are a header value");
            headers.insert(header::CONTENT_RANGE, range);
        }
        Ok(response)
    }
}

impl Gateway {
    /// Reads the first part of a download before the response begins, so that a lost file gets an
    /// error status. Returns `None` if the range is empty or the part is unavailable for now.
    async fn read_first_part(
        &self,
        holder: &EntityId,
        blobs: &Arc<[Blob]>,
        range: &Range<u64>,
    ) -> Result<Option<Bytes>, Problem> {
        let read = async |part: Option<(Blob, Range<u64>, u64)>| {
            let Some((blob, part, _)) = part else { return Ok(None) };
            match self.store.blobs.read(holder, &blob, part, self.deadline()).await {
                Err(BlobError::Lost) => Err(Problem::from(codes::FILE_LOST)),
                read => Ok(read.ok()),
            }
        };
        let all = || parts(Arc::clone(blobs), range.clone());
        let known = self.store.lost.list();
        if !known.is_empty() {
            // The piece is read again because an operator may have restored it.
            let was_lost = all().find(|(blob, part, _)| known.contains(&piece_of(blob, part)));
            read(was_lost).await?;
        }
        let first = all().next();
        read(first).await
    }

    /// The file if it is for a device that is linked with this one. That one has yet to fetch it.
    async fn find_for_linked(
        &self,
        holder: &EntityId,
        device: &DeviceId,
    ) -> Result<Option<(rows::File, bool)>, Problem> {
        if !self.entities.has(Feature::Senders) {
            return Ok(None);
        }
        for link in self.linked(device).await? {
            let find = |rows: &mut Rows<'_>| find(rows, &link.device);
            if let Some((file, _)) = self.entities.read(holder, self.deadline(), find).await? {
                return Ok(Some((file, false)));
            }
        }
        Ok(None)
    }
}

/// Nothing of the range that was asked for is in the file.
#[derive(Debug, PartialEq, Eq)]
struct NotThere;

/// The part that a client wants (RFC 9110, section 14.2); `None` for all of it. Who wants several parts, or asks for
/// what is no range, gets all.
fn wanted(
    headers: &HeaderMap,
    tag: &HeaderValue,
    bytes: u64,
) -> Option<Result<Range<u64>, NotThere>> {
    let text = headers.get(header::RANGE)?.to_str().ok()?;
    if bytes == 0 || headers.get(header::IF_RANGE).is_some_and(|wanted| wanted != tag) {
        return None;
    }
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let number = |text: &str| {
        text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse::<u64>().ok()).flatten()
    };
    let range = match (first, last) {
        ("", last) => bytes.saturating_sub(number(last)?)..bytes,
        (first, "") => number(first)?..bytes,
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            if last < first {
                return None;
            }
            first..last.saturating_add(1).min(bytes)
        }
    };
    Some(if range.start < range.end { Ok(range) } else { Err(NotThere) })
}

/// Each piece of the range: its blob, where it is in that, and where it ends in the file.
fn parts(blobs: Arc<[Blob]>, range: Range<u64>) -> impl Iterator<Item = (Blob, Range<u64>, u64)> {
    const PIECE: u64 = PIECE_BYTES as u64;
    let with_start = (0..blobs.len()).scan(0, move |start, index| {
        let (from, blob) = (*start, blobs[index].clone());
        *start += blob.bytes;
        Some((from, blob))
    });
    with_start.flat_map(move |(start, blob)| {
        let inside = |at: u64| at.saturating_sub(start).min(blob.bytes);
        let (from, to) = (inside(range.start), inside(range.end));
        let pieces = from / PIECE..to.div_ceil(PIECE);
        let parts = pieces.map(move |piece| from.max(piece * PIECE)..to.min((piece + 1) * PIECE));
        parts
            .filter(|part| !part.is_empty())
            .map(move |part| (blob.clone(), part.clone(), start + part.end))
    })
}

/// Returns the `Content-Disposition` value that makes a browser save the file under `name`.
fn attachment(name: &str) -> HeaderValue {
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let value = HeaderValue::from_str(&format!("attachment; filename*=UTF-8''{name}"));
    value.expect("it is plain ASCII")
}

/// Returns the blob's name and the number of the piece in which `part` begins.
fn piece_of(blob: &Blob, part: &Range<u64>) -> ([u8; 16], u32) {
    (blob.id, blob.part(part).map_or(0, |(index, _)| index))
}

/// Where the pieces of an answer come from.
struct Source {
    store: Store,
    /// The caller, whose API key must stay valid during the download.
    principal: Principal,
    holder: EntityId,
    /// Who is sent them, unless it has all of the file.
    reader: Option<DeviceId>,
    /// Where the answer begins in the file.
    start: u64,
    /// Up to where pieces were handed out.
    end: AtomicU64,
}

impl Source {
    /// Reads a piece, which ends at `end` in the file.
    async fn piece(
        self: Arc<Self>,
        blob: Blob,
        part: Range<u64>,
        end: u64,
        already_read: Option<Bytes>,
    ) -> Result<Bytes, Broken> {
        let deadline = Instant::now() + PATIENCE;
        // A slow download can outlive its API key by hours.
        self.store.relay.confirm(&self.principal, deadline).await.map_err(|_| Broken)?;
        if let Some(piece) = already_read {
            self.end.store(end, Ordering::Relaxed);
            return Ok(piece);
        }
        loop {
            match self.store.blobs.read(&self.holder, &blob, part.clone(), deadline).await {
                Ok(piece) => {
                    self.end.store(end, Ordering::Relaxed);
                    return Ok(piece);
                }
                Err(BlobError::Unavailable) if Instant::now() < deadline => {}
                Err(BlobError::Lost) => {
                    self.store.lost.add(piece_of(&blob, &part));
                    return Err(Broken);
                }
                Err(_) => return Err(Broken),
            }
        }
    }
}

/// The answer is over.
impl Drop for Source {
    fn drop(&mut self) {
        // Also where it broke off: the next one goes on from there, or from before.
        let part = self.start..*self.end.get_mut();
        let Some(reader) = self.reader.take().filter(|_| !part.is_empty()) else { return };
        let (store, holder) = (self.store.clone(), self.holder.clone());
        let note = async move {
            let code = |rows: &mut Rows<'_>| fetched(rows, &reader, &part);
            let (once, deadline) = (store.entities.once(), store.deadline());
            // Where that fails the file stays until its time is over.
            let _ = store.entities.change(&holder, once, deadline, code).await;
        };
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(note);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_range_is_made_of_pieces_of_its_blobs() {
        let blob = |id, bytes| Blob { id: [id; 16], key: [0; 32], bytes };
        let blobs: Arc<[Blob]> = [blob(1, 2 * MIB + 5), blob(2, 10), blob(3, MIB)].into();
        let parts = |range| -> Vec<(u8, Range<u64>, u64)> {
            parts(blobs.clone(), range).map(|(blob, part, end)| (blob.id[0], part, end)).collect()
        };
        let start = 2 * MIB;
        assert_eq!(
            parts(0..3 * MIB + 15),
            [
                (1, 0..MIB, MIB),
                (1, MIB..2 * MIB, start),
                (1, start..start + 5, start + 5),
                (2, 0..10, start + 15),
                (3, 0..MIB, start + 15 + MIB),
            ]
        );
        assert_eq!(
            parts(start + 4..start + 7),
            [(1, start + 4..start + 5, start + 5), (2, 0..2, start + 7)]
        );
        assert_eq!(parts(0..0), []);
    }

    #[test]
    fn ranges_are_those_of_the_standard() {
        let tag = HeaderValue::from_static("\"a\"");
        let of = |range: &'static str, condition: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::RANGE, HeaderValue::from_static(range));
            if !condition.is_empty() {
                headers.insert(header::IF_RANGE, HeaderValue::from_static(condition));
            }
            wanted(&headers, &tag, 100)
        };
        assert_eq!(of("bytes=10-19", ""), Some(Ok(10..20)));
        assert_eq!(of("bytes=90-", "\"a\""), Some(Ok(90..100)));
        assert_eq!(of("bytes=-5", ""), Some(Ok(95..100)));
        assert_eq!(of("bytes=-500", ""), Some(Ok(0..100)));
        assert_eq!(of("bytes=90-200", ""), Some(Ok(90..100)));
        for none in ["bytes=100-", "bytes=100-200", "bytes=-0"] {
            assert_eq!(of(none, ""), Some(Err(NotThere)), "{none}");
        }
        for all in ["bytes=0-1,5-6", "lines=1-2", "bytes=x", "bytes=5-2", "bytes=-", "bytes=+1-2"] {
            assert_eq!(of(all, ""), None, "{all}");
        }
        assert_eq!(of("bytes=10-19", "\"b\""), None, "it is another file by now");
        assert_eq!(wanted(&HeaderMap::new(), &tag, 100), None);
        let mut headers = HeaderMap::new();
        headers.insert(header::RANGE, HeaderValue::from_static("bytes=0-"));
        assert_eq!(wanted(&headers, &tag, 0), None, "an empty file has no parts");
    }
}
