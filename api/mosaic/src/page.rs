//! What somebody published, and the answers to it, for whoever follows a link without a client.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use heliograph_mosaic_wire::{Element, Filter, PublicKey, Record, Reference, Tag, Timestamp};
use heliograph_server::{Answer, Call, Problem, answer_page, codes, escape};

use crate::{
    access::Reader,
    desk::Desk,
    query::{Search, Wanted},
    records::store::Failed,
};

/// Its pages load what is ours and run nothing.
const POLICY: &str = "default-src 'none'; style-src 'self'; img-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";
const STYLE: &[u8] = include_bytes!("../files/style.css");
/// Records of one page, …
const RECORDS: usize = 50;
/// … of so many that are looked at, …
const LOOKED_MAX: usize = 500;
/// … and what is shown of each: the rest has who has a client.
const LETTERS_MAX: usize = 2000;
/// What a page takes while it is made.
const PAGE_BYTES: usize = 1024 * 1024;
/// Letters of a key that people tell users apart by.
const SHORT: usize = 14;

/// What is said beside records, by language: whose they are, older ones, answers, and that there is nothing.
const TEXTS: [(&str, [&str; 4]); 5] = [
    ("en", ["Published by", "Older", "Answers", "There is nothing to read here."]),
    ("de", ["Veröffentlicht von", "Ältere", "Antworten", "Hier gibt es nichts zu lesen."]),
    ("es", ["Publicado por", "Anteriores", "Respuestas", "Aquí no hay nada que leer."]),
    ("fr", ["Publié par", "Plus anciens", "Réponses", "Il n’y a rien à lire ici."]),
    ("uk", ["Опубліковано", "Старіші", "Відповіді", "Тут нічого читати."]),
];

/// One page, as it grows.
struct Sheet {
    language: &'static str,
    texts: [&'static str; 4],
    main: String,
    /// Whose records they all are.
    author: Option<PublicKey>,
}

impl Desk {
    /// Whatever the key in the address names: a user or a record.
    pub(crate) async fn page(&self, call: &mut Call) -> Result<Answer, Problem> {
        if !self.hidden.is_known().await {
            return Err(codes::UNAVAILABLE.into());
        }
        let _held = call.hold(PAGE_BYTES)?;
        let language = call.language(&TEXTS.map(|(code, _)| code));
        let (_, texts) = TEXTS.iter().find(|(code, _)| *code == language).expect("it is known");
        let mut sheet = Sheet { language, texts: *texts, main: String::new(), author: None };
        let key = call.parameter("key").unwrap_or_default();
        let author = if let Ok(user) = key.parse() {
            sheet.author = Some(user);
            let until = call.field("until").and_then(|until| until.parse().ok());
            self.show_user(call, &mut sheet, user, until.map(Timestamp)).await?;
            user
        } else {
            let record = key.parse().map_err(|_| codes::NOT_FOUND)?;
            self.show_record(call, &mut sheet, &record).await?
        };
        Ok(answer_page("text/html; charset=utf-8", POLICY, sheet.finish(&author).into()))
    }

    /// How it looks.
    pub(crate) async fn style(&self, _: &mut Call) -> Result<Answer, Problem> {
        Ok(answer_page("text/css; charset=utf-8", POLICY, Bytes::from_static(STYLE)))
    }

    async fn show_user(
        &self,
        call: &Call,
        sheet: &mut Sheet,
        user: PublicKey,
        until: Option<Timestamp>,
    ) -> Result<(), Problem> {
        let until = until.map(Element::Until);
        let elements: Vec<_> = [Element::Authors(vec![user])].into_iter().chain(until).collect();
        let records = self.readable(call, &elements).await?;
        if let Some(last) = records.get(RECORDS - 1) {
            let (older, until) = (sheet.texts[1], last.at.0.saturating_sub(1));
            sheet.list(&records);
            sheet.main += &format!("<nav><a href=\"{user}?until={until}\">{older}</a></nav>");
        } else {
            sheet.list(&records);
        }
        Ok(())
    }

    /// Answers whose it is.
    async fn show_record(
        &self,
        call: &Call,
        sheet: &mut Sheet,
        reference: &Reference,
    ) -> Result<PublicKey, Problem> {
        let source = call.source().ok_or(codes::UNAVAILABLE)?;
        self.charge_search(&source)?;
        let places = self.find(reference).await?;
        let (holder, place) = places.first().ok_or(codes::NOT_FOUND)?;
        let found = self.look_up(holder, place).await?.ok_or(codes::NOT_FOUND)?;
        if !is_readable(&found.record) || !self.gives(&Reader::new(None, &source), &found).await? {
            return Err(codes::NOT_FOUND.into());
        }
        let record = found.record;
        // Who answers says what the conversation began with: here both are this.
        let named = (record.kind(), &record.id());
        let tags = Tag::reply(named, named);
        let answers = self.readable(call, &[Element::Included(tags.into())]).await?;
        sheet.list(&[Shown { is_named: true, ..Shown::of(&record) }]);
        if !answers.is_empty() {
            sheet.main += &format!("<h2>{}</h2>", sheet.texts[2]);
            sheet.list(&answers);
        }
        Ok(record.author())
    }

    /// The newest texts that everybody may read.
    async fn readable(&self, call: &Call, elements: &[Element]) -> Result<Vec<Shown>, Problem> {
        let filter = Filter::new(elements).expect("a few short conditions");
        let source = call.source().ok_or(codes::UNAVAILABLE)?;
        let reader = Reader::new(None, &source);
        let wanted = Wanted::by(self, &reader, &filter).await?;
        let mut search = Search::new(self, &wanted, call.budget().claim(), |_| u64::MAX);
        let mut records = Vec::new();
        for _ in 0..LOOKED_MAX {
            let record = match search.next(&reader).await {
                Ok(Some(record)) => record,
                // What was found so far is shown.
                Ok(None) | Err(Failed::TooOpen) => break,
                Err(error) => return Err(error.into()),
            };
            if is_readable(&record) {
                records.push(Shown::of(&record));
                if records.len() == RECORDS {
                    break;
                }
            }
        }
        Ok(records)
    }
}

/// What is shown of a record.
struct Shown {
    id: Reference,
    author: PublicKey,
    at: Timestamp,
    text: String,
    /// Whether the address names it.
    is_named: bool,
}

impl Shown {
    fn of(record: &Record) -> Self {
        let payload = record.payload();
        let begins = payload.get(..4 * LETTERS_MAX).unwrap_or(payload);
        let text: String = String::from_utf8_lossy(begins).chars().take(LETTERS_MAX).collect();
        let (id, author, at) = (record.id(), record.author(), record.timestamp());
        Self { id, author, at, text: escape(&text), is_named: false }
    }
}

fn is_readable(record: &Record) -> bool {
    record.kind().is_printable() && !record.is_compressed()
}

impl Sheet {
    fn list(&mut self, records: &[Shown]) {
        if records.is_empty() {
            self.main += &format!("<p class=\"nothing\">{}</p>", self.texts[3]);
            return;
        }
        self.main += "<ol class=\"records\">";
        for Shown { id, author, at, text, is_named } in records {
            let class = if *is_named { " class=\"named\"" } else { "" };
            let time = when(*at);
            let by = match self.author {
                Some(all) if all == *author => String::new(),
                _ => format!("<a href=\"{author}\">{}</a> ", short(author)),
            };
            self.main += &format!(
                "<li{class}><p>{text}</p><footer>{by}<a href=\"{id}\"><time>{time}</time></a>\
                 </footer></li>"
            );
        }
        self.main += "</ol>";
    }

    fn finish(self, author: &PublicKey) -> String {
        let Self { language, texts: [by, ..], main, .. } = self;
        let who = short(author);
        format!(
            "<!doctype html><html lang=\"{language}\"><head><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
             <meta name=\"color-scheme\" content=\"light dark\"><title>{who}</title>\
             <link rel=\"icon\" href=\"../page/icon.svg\" type=\"image/svg+xml\">\
             <link rel=\"stylesheet\" href=\"../page/style.css\">\
             <link rel=\"stylesheet\" href=\"style.css\"></head><body><main><header><p>{by}</p>\
             <h1><a href=\"{author}\">{who}</a></h1><code>{author}</code></header>{main}</main>\
             </body></html>"
        )
    }
}

/// The beginning of a key.
fn short(author: &PublicKey) -> String {
    format!("{}…", &author.to_string()[..SHORT])
}

/// A time as everybody reads it.
fn when(timestamp: Timestamp) -> String {
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + timestamp.unix()).to_string();
    let minutes = text.rsplit_once(':').map_or(&text[..], |(minutes, _)| minutes);
    format!("{} UTC", minutes.replace('T', " "))
}
