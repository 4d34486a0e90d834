//! HTML pages that show public records and their replies to visitors without a Mosaic client.

use std::{sync::Arc, time::UNIX_EPOCH};

use bytes::Bytes;
use heliograph_mosaic_wire::{Filter, FilterElement, PublicKey, Record, Reference, Tag, Timestamp};
use heliograph_server::{HttpResponse, Problem, RequestContext, codes, escape_html, page_response};

use crate::{
    blocklist::Blocklist,
    error::MosaicError,
    limits::read::ReadLimiter,
    read_access::{AccessControl, ReaderContext},
    records::store::RecordStore,
    requests::query::{MergeCursor, QueryHandler, QueryPlan},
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

/// Page labels by language: the byline, the link to older records, the replies heading, and the
/// text for an empty list.
const TRANSLATIONS: [(&str, [&str; 4]); 5] = [
    ("en", ["Published by", "Older", "Replies", "There is nothing to read here."]),
    ("de", ["Veröffentlicht von", "Ältere", "Antworten", "Hier gibt es nichts zu lesen."]),
    ("es", ["Publicado por", "Anteriores", "Respuestas", "Aquí no hay nada que leer."]),
    ("fr", ["Publié par", "Plus anciens", "Réponses", "Il n’y a rien à lire ici."]),
    ("uk", ["Опубліковано", "Старіші", "Відповіді", "Тут нічого читати."]),
];

/// A builder for one HTML page.
struct PageBuilder {
    language: &'static str,
    labels: [&'static str; 4],
    body: String,
    /// The author of all records on the page, if this is a user's page.
    author: Option<PublicKey>,
}

/// Renders public records as HTML pages.
pub(crate) struct PageService {
    read_limiter: Arc<ReadLimiter>,
    blocklist: Arc<Blocklist>,
    records: Arc<RecordStore>,
    access: Arc<AccessControl>,
    queries: Arc<QueryHandler>,
}

impl PageService {
    pub(crate) fn new(
        read_limiter: &Arc<ReadLimiter>,
        blocklist: &Arc<Blocklist>,
        records: &Arc<RecordStore>,
        access: &Arc<AccessControl>,
        queries: &Arc<QueryHandler>,
    ) -> Self {
        Self {
            read_limiter: Arc::clone(read_limiter),
            blocklist: Arc::clone(blocklist),
            records: Arc::clone(records),
            access: Arc::clone(access),
            queries: Arc::clone(queries),
        }
    }

    /// Serves the HTML page for the user or record that the URL path names.
    pub(crate) async fn serve_page(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        if !self.blocklist.wait_until_loaded().await {
            return Err(codes::UNAVAILABLE.into());
        }
        let _reservation = ctx.reserve_memory(PAGE_MEMORY_BYTES)?;
        let language = ctx.preferred_language(&TRANSLATIONS.map(|(code, _)| code));
        let (_, labels) = TRANSLATIONS
            .iter()
            .find(|(code, _)| *code == language)
            .expect("the preferred language is one of TRANSLATIONS");
        let mut page = PageBuilder { language, labels: *labels, body: String::new(), author: None };
        let key = ctx.path_param("key").unwrap_or_default();
        let author = if let Ok(user) = key.parse() {
            page.author = Some(user);
            let until = ctx.query_param("until").and_then(|until| until.parse().ok());
            self.render_user_page(ctx, &mut page, user, until.map(Timestamp)).await?;
            user
        } else {
            let record = key.parse().map_err(|_| codes::NOT_FOUND)?;
            self.render_record_page(ctx, &mut page, &record).await?
        };
        Ok(page_response(
            "text/html; charset=utf-8",
            CONTENT_SECURITY_POLICY,
            page.finish(&author).into(),
        ))
    }

    /// Serves the stylesheet of the HTML pages.
    pub(crate) async fn serve_stylesheet(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        Ok(page_response(
            "text/css; charset=utf-8",
            CONTENT_SECURITY_POLICY,
            Bytes::from_static(STYLESHEET),
        ))
    }

    async fn render_user_page(
        &self,
        ctx: &RequestContext,
        page: &mut PageBuilder,
        user: PublicKey,
        until: Option<Timestamp>,
    ) -> Result<(), Problem> {
        let until = until.map(FilterElement::Until);
        let elements: Vec<_> =
            [FilterElement::Authors(vec![user])].into_iter().chain(until).collect();
        let records = self.load_public_posts(ctx, &elements).await?;
        if let Some(last) = records.get(RECORDS_PER_PAGE - 1) {
            let (older, until) = (page.labels[1], last.timestamp.0.saturating_sub(1));
            page.render_list(&records);
            page.body += &format!("<nav><a href=\"{user}?until={until}\">{older}</a></nav>");
        } else {
            page.render_list(&records);
        }
        Ok(())
    }

    /// Renders a record and its replies, and returns the record's author.
    async fn render_record_page(
        &self,
        ctx: &RequestContext,
        page: &mut PageBuilder,
        reference: &Reference,
    ) -> Result<PublicKey, Problem> {
        let client_addr = ctx.client_addr().ok_or(codes::UNAVAILABLE)?;
        self.read_limiter.charge_index_lookup(&client_addr)?;
        let positions = self.records.resolve_reference(reference).await?;
        let (entity, position) = positions.first().ok_or(codes::NOT_FOUND)?;
        let stored = self.records.load_record(entity, position).await?.ok_or(codes::NOT_FOUND)?;
        if !is_plain_text(&stored.record)
            || !self.access.can_read(&ReaderContext::new(None, &client_addr), &stored).await?
        {
            return Err(codes::NOT_FOUND.into());
        }
        let record = stored.record;
        // A reply has one tag for its direct parent and one for the first record of its thread.
        // Search for replies that name this record in either tag.
        let parent = (record.kind(), &record.id());
        let tags = Tag::reply(parent, parent);
        let replies =
            self.load_public_posts(ctx, &[FilterElement::IncludedTags(tags.into())]).await?;
        page.render_list(&[RecordView {
            is_highlighted: true,
            ..RecordView::from_record(&record)
        }]);
        if !replies.is_empty() {
            page.body += &format!("<h2>{}</h2>", page.labels[2]);
            page.render_list(&replies);
        }
        Ok(record.author())
    }

    /// Returns the newest public text records that match the filter elements.
    async fn load_public_posts(
        &self,
        ctx: &RequestContext,
        elements: &[FilterElement],
    ) -> Result<Vec<RecordView>, Problem> {
        let filter = Filter::new(elements).expect("a few short elements fit in a filter");
        let client_addr = ctx.client_addr().ok_or(codes::UNAVAILABLE)?;
        let reader = ReaderContext::new(None, &client_addr);
        let plan = QueryPlan::build(&self.queries, &reader, &filter).await?;
        let mut search =
            MergeCursor::new(&self.queries, &plan, ctx.budget().reservation(), |_| u64::MAX);
        let mut records = Vec::new();
        for _ in 0..MAX_SCANNED_RECORDS {
            let record = match search.next(&reader).await {
                Ok(Some(record)) => record,
                // `FilterTooBroad` means that the search scanned too many records. Stop and show
                // the records found so far.
                Ok(None) | Err(MosaicError::FilterTooBroad) => break,
                Err(error) => return Err(error.into()),
            };
            if is_plain_text(&record) {
                records.push(RecordView::from_record(&record));
                if records.len() == RECORDS_PER_PAGE {
                    break;
                }
            }
        }
        Ok(records)
    }
}

/// The parts of a record that an HTML page shows.
struct RecordView {
    id: Reference,
    author: PublicKey,
    timestamp: Timestamp,
    text: String,
    /// Whether this is the record that the page's URL names.
    is_highlighted: bool,
}

impl RecordView {
    fn from_record(record: &Record) -> Self {
        let payload = record.payload();
        let prefix = payload.get(..4 * MAX_PREVIEW_CHARS).unwrap_or(payload);
        let text: String =
            String::from_utf8_lossy(prefix).chars().take(MAX_PREVIEW_CHARS).collect();
        let (id, author, timestamp) = (record.id(), record.author(), record.timestamp());
        Self { id, author, timestamp, text: escape_html(&text), is_highlighted: false }
    }
}

fn is_plain_text(record: &Record) -> bool {
    record.kind().is_printable() && !record.is_compressed()
}

impl PageBuilder {
    fn render_list(&mut self, records: &[RecordView]) {
        if records.is_empty() {
            self.body += &format!("<p class=\"empty\">{}</p>", self.labels[3]);
            return;
        }
        self.body += "<ol class=\"records\">";
        for RecordView { id, author, timestamp, text, is_highlighted } in records {
            let class = if *is_highlighted { " class=\"highlighted\"" } else { "" };
            let time = format_time(*timestamp);
            let byline = match self.author {
                Some(page_author) if page_author == *author => String::new(),
                _ => format!("<a href=\"{author}\">{}</a> ", abbreviate_key(author)),
            };
            self.body += &format!(
                "<li{class}><p>{text}</p><footer>{byline}<a href=\"{id}\"><time>{time}</time></a>\
                 </footer></li>"
            );
        }
        self.body += "</ol>";
    }

    fn finish(self, author: &PublicKey) -> String {
        let Self { language, labels: [byline, ..], body, .. } = self;
        let short_author = abbreviate_key(author);
        format!(
            "<!doctype html><html lang=\"{language}\"><head><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
             <meta name=\"color-scheme\" content=\"light dark\"><title>{short_author}</title>\
             <link rel=\"icon\" href=\"../page/icon.svg\" type=\"image/svg+xml\">\
             <link rel=\"stylesheet\" href=\"../page/style.css\">\
             <link rel=\"stylesheet\" href=\"style.css\"></head><body><main><header><p>{byline}</p>\
             <h1><a href=\"{author}\">{short_author}</a></h1><code>{author}</code></header>{body}</main>\
             </body></html>"
        )
    }
}

/// Returns the first characters of a public key, followed by an ellipsis.
fn abbreviate_key(author: &PublicKey) -> String {
    format!("{}…", &author.to_string()[..SHORT_KEY_CHARS])
}

/// Formats a timestamp as `YYYY-MM-DD HH:MM UTC`.
fn format_time(timestamp: Timestamp) -> String {
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + timestamp.to_unix()).to_string();
    let minutes = text.rsplit_once(':').map_or(&text[..], |(minutes, _)| minutes);
    format!("{} UTC", minutes.replace('T', " "))
}
