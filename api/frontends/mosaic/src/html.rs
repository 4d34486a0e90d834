//! HTML pages that show public records and their replies to visitors without a Mosaic client.

use std::{sync::Arc, time::UNIX_EPOCH};

use askama::Template;
use axum::extract::State;
use heliograph_mosaic_wire::{
    Cursor, Filter, FilterElement, PublicKey, Record, Reference, Tag, Timestamp,
};
use heliograph_server::{
    ClientContext, HttpResponse, Path, Problem, Query, codes, page_response, preferred_language,
};
use http::{HeaderValue, header, request::Parts};
use serde::Deserialize;
use tokio::time::Instant;

use crate::{
    error::MosaicError,
    limits::check_silence,
    read_access::ReaderContext,
    requests::query::{MergeCursor, QueryPlan},
    stores::Stores,
};

/// The Content Security Policy of the pages. It allows only same-origin styles and images, and no
/// scripts.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; img-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";
const STYLESHEET: &[u8] = include_bytes!("../files/style.css");
/// Maximum number of records shown on one HTML page.
const RECORDS_PER_PAGE: usize = 50;
/// Maximum number of records scanned to fill one HTML page.
const MAX_SCANNED_RECORDS: usize = 500;
/// Maximum number of characters shown per record. Reading the full text requires a Mosaic client.
const MAX_PREVIEW_CHARS: usize = 2000;
/// Memory reserved while one HTML page is rendered, in bytes.
const PAGE_MEMORY_BYTES: usize = 1024 * 1024;
/// Number of leading characters of a public key that are shown as a user's short name.
const SHORT_KEY_CHARS: usize = 14;

/// Page labels by language: the byline, the link to older records, the replies heading, the text
/// for an empty list, and the link to the server's home page.
const TRANSLATIONS: [(&str, [&str; 5]); 5] = [
    ("en", ["Published by", "Older", "Replies", "There is nothing to read here.", "Home"]),
    (
        "de",
        [
            "Veröffentlicht von",
            "Ältere",
            "Antworten",
            "Hier gibt es nichts zu lesen.",
            "Startseite",
        ],
    ),
    ("es", ["Publicado por", "Anteriores", "Respuestas", "Aquí no hay nada que leer.", "Inicio"]),
    ("fr", ["Publié par", "Plus anciens", "Réponses", "Il n’y a rien à lire ici.", "Accueil"]),
    ("uk", ["Опубліковано", "Старіші", "Відповіді", "Тут нічого читати.", "Головна"]),
];

/// A user's records, or one record with its replies.
#[derive(Template)]
#[template(path = "page.html")]
struct Page {
    language: &'static str,
    labels: [&'static str; 5],
    /// The user that the URL names, or the author of `focus`.
    author: PublicKey,
    /// The record that the URL names. `None` on a user's page.
    focus: Option<RecordView>,
    /// The user's records, or the replies to `focus`.
    records: Vec<RecordView>,
    /// The start of the next page, if older records may follow.
    older: Option<Cursor>,
}

/// Returns the record if it is public text.
async fn load_public_post(
    reader: &ReaderContext<'_>,
    reference: &Reference,
) -> Result<Record, Problem> {
    reader.charge_index_lookup()?;
    let stored = reader.stores.records.find_by_id(reference).await?.ok_or(codes::NOT_FOUND)?;
    if !stored.record.is_plain_text() || !reader.can_read(&stored).await? {
        return Err(codes::NOT_FOUND.into());
    }
    Ok(stored.record)
}

/// Returns one page of the public text records that match the filter elements, and the start of
/// the next page. A page may be empty if it has scanned only records that it cannot show.
async fn load_public_posts(
    reader: &ReaderContext<'_>,
    client: &ClientContext,
    elements: &[FilterElement],
) -> Result<(Vec<RecordView>, Option<Cursor>), Problem> {
    let filter = Filter::new(elements).expect("a few short elements fit in a filter");
    let plan = QueryPlan::build(reader, &filter).await?;
    let mut search = MergeCursor::new(reader, &plan, client.budget().reservation(), |_| u64::MAX);
    let (mut records, mut page_end, started) = (Vec::new(), None, Instant::now());
    for _ in (0..MAX_SCANNED_RECORDS).take_while(|_| check_silence(started).is_ok()) {
        let record = match search.next().await {
            Ok(Some(record)) => record,
            Ok(None) => return Ok((records, None)),
            // If the rate limit has stopped the search, show the records that were found so far.
            Err(MosaicError::RateLimited)
                if search.continuation()? != *filter.cursor().unwrap_or(&Cursor::START) =>
            {
                break;
            }
            Err(error) => return Err(error.into()),
        };
        if !record.is_plain_text() {
            continue;
        }
        // Look for one more record than the page shows, so that the last page has no link.
        if page_end.is_some() {
            return Ok((records, page_end));
        }
        records.push(RecordView::from_record(&record));
        if records.len() == RECORDS_PER_PAGE {
            page_end = Some(search.continuation()?);
        }
    }
    Ok((records, Some(search.continuation()?)))
}

#[derive(Deserialize)]
pub(crate) struct PageParams {
    /// The timestamp of the newest record to show. An invalid value is ignored.
    until: Option<String>,
    /// The cursor from the link to older records.
    after: Option<String>,
}

/// Serves the HTML page for the user or record that the URL path names.
pub(crate) async fn serve_page(
    State(stores): State<Arc<Stores>>,
    Path(key): Path<String>,
    Query(params): Query<PageParams>,
    client: ClientContext,
    request: Parts,
) -> Result<HttpResponse, Problem> {
    if !stores.blocklist.wait_until_loaded().await {
        return Err(codes::UNAVAILABLE.into());
    }
    let _reservation = client.reserve_memory(PAGE_MEMORY_BYTES)?;
    let (language, labels) = translate(&request, &TRANSLATIONS);
    let reader = ReaderContext::new(&stores, None, client.addr());
    let (author, focus, mut elements) = if let Ok(user) = key.parse() {
        let until = params.until.and_then(|until| until.parse().ok());
        let mut elements = vec![FilterElement::Authors(vec![user])];
        elements.extend(until.map(Timestamp).map(FilterElement::Until));
        (user, None, elements)
    } else {
        let reference = key.parse().map_err(|_| codes::NOT_FOUND)?;
        let record = load_public_post(&reader, &reference).await?;
        // A reply has one tag for its direct parent and one for the first record of its thread.
        // Search for replies that name this record in either tag, by its id or by its address.
        let tags = [record.id(), record.address()]
            .map(|parent| Tag::reply((record.kind(), &parent), (record.kind(), &parent)));
        let replies = FilterElement::IncludedTags(tags.concat().into());
        (record.author(), Some(RecordView::from_record(&record)), vec![replies])
    };
    if let Some(after) = params.after {
        elements.push(FilterElement::After(after.parse().map_err(|_| codes::NOT_FOUND)?));
    }
    let (records, older) = load_public_posts(&reader, &client, &elements).await?;
    let html = Page { language, labels, author, focus, records, older }.to_string();
    let mut response =
        page_response("text/html; charset=utf-8", CONTENT_SECURITY_POLICY, html.into());
    // A cache must not keep a post that its author or a moderator removes later.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Returns the visitor's preferred language among `translations`, and the labels in that language.
pub(crate) fn translate<T: Copy>(
    request: &Parts,
    translations: &[(&'static str, T); 5],
) -> (&'static str, T) {
    let language = preferred_language(request, &translations.map(|(code, _)| code));
    let translation = translations.iter().find(|(code, _)| *code == language);
    *translation.expect("the preferred language is one of the translations")
}

/// Serves the stylesheet of the HTML pages.
pub(crate) async fn serve_stylesheet() -> HttpResponse {
    page_response("text/css; charset=utf-8", CONTENT_SECURITY_POLICY, STYLESHEET.into())
}

/// The parts of a record that an HTML page shows.
struct RecordView {
    id: Reference,
    author: PublicKey,
    timestamp: Timestamp,
    text: String,
}

impl RecordView {
    fn from_record(record: &Record) -> Self {
        let payload = record.payload();
        let prefix = payload.get(..4 * MAX_PREVIEW_CHARS).unwrap_or(payload);
        let text: String =
            String::from_utf8_lossy(prefix).chars().take(MAX_PREVIEW_CHARS).collect();
        let (id, author, timestamp) = (record.id(), record.author(), record.timestamp());
        Self { id, author, timestamp, text }
    }

    /// Returns the record's time as `YYYY-MM-DD HH:MM UTC`.
    fn time(&self) -> String {
        let time = UNIX_EPOCH + self.timestamp.to_unix();
        let text = humantime::format_rfc3339_seconds(time).to_string();
        let minutes = text.rsplit_once(':').map_or(&text[..], |(minutes, _)| minutes);
        format!("{} UTC", minutes.replace('T', " "))
    }
}

/// Returns the first characters of a public key, followed by an ellipsis.
fn abbreviate_key(author: &PublicKey) -> String {
    format!("{}…", &author.to_string()[..SHORT_KEY_CHARS])
}
