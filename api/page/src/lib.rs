//! The page at a node's address: what this is, whether it is well, where to point a phone, and two phones in the
//! browser that talk over two nodes. Where the relay reaches radios, a second page writes to them. Static files in the
//! binary; no build step, nothing from elsewhere.

mod edition;
mod operator;

use std::{fmt::Write as _, sync::Arc};

use bytes::Bytes;
use heliograph_server::{Answer, Answers, Call, Door, House, Port, Problem, answer_page, codes};
use http::{HeaderValue, StatusCode, header};
use qrcodegen::{QrCode, QrCodeEcc};

use self::edition::Edition;
pub use self::operator::{Operator, OperatorError};

/// Browsers load and run what is ours alone; the phones speak to other nodes of the cluster.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; \
                      connect-src *; manifest-src 'self'; worker-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";
/// Where of that images may come from: a map's from elsewhere, too.
const IMAGES: &str = "img-src 'self' blob:";
/// The longest text of a code: an address with an invitation takes a hundred. One of 512 takes strangers nothing
/// and a processor milliseconds.
const CODE_BYTES_MAX: usize = 200;

/// Name, type and content of what is the same for all readers. A browser keeps them all.
const FILES: &[File] = &[
    ("style.css", "text/css; charset=utf-8", include_bytes!("../files/style.css")),
    ("main.js", JAVASCRIPT, include_bytes!("../files/main.js")),
    ("phone.js", JAVASCRIPT, include_bytes!("../files/phone.js")),
    ("call.js", JAVASCRIPT, include_bytes!("../files/call.js")),
    ("bytes.js", JAVASCRIPT, include_bytes!("../files/bytes.js")),
    ("elements.js", JAVASCRIPT, include_bytes!("../files/elements.js")),
    ("refusals.js", JAVASCRIPT, include_bytes!("../files/refusals.js")),
    ("seal.js", JAVASCRIPT, include_bytes!("../files/seal.js")),
    ("texts.js", JAVASCRIPT, include_bytes!("../files/texts.js")),
    ("icon.svg", "image/svg+xml", include_bytes!("../files/icon.svg")),
    ("icon-192.png", "image/png", include_bytes!("../files/icon-192.png")),
    ("icon-512.png", "image/png", include_bytes!("../files/icon-512.png")),
    // Without round corners: phones cut their own.
    ("icon-full.png", "image/png", include_bytes!("../files/icon-full.png")),
];
/// What the messaging page has beyond them.
const MESSAGES_FILES: &[File] = &[
    (
        "messages/style.css",
        "text/css; charset=utf-8",
        include_bytes!("../files/messages/style.css"),
    ),
    ("messages/main.js", JAVASCRIPT, include_bytes!("../files/messages/main.js")),
    ("messages/account.js", JAVASCRIPT, include_bytes!("../files/messages/account.js")),
    ("messages/mailbox.js", JAVASCRIPT, include_bytes!("../files/messages/mailbox.js")),
    ("messages/map.js", JAVASCRIPT, include_bytes!("../files/messages/map.js")),
    ("messages/people.js", JAVASCRIPT, include_bytes!("../files/messages/people.js")),
    ("messages/plan.js", JAVASCRIPT, include_bytes!("../files/messages/plan.js")),
    ("messages/radio.js", JAVASCRIPT, include_bytes!("../files/messages/radio.js")),
    ("messages/relay.js", JAVASCRIPT, include_bytes!("../files/messages/relay.js")),
    ("messages/state.js", JAVASCRIPT, include_bytes!("../files/messages/state.js")),
    ("messages/store.js", JAVASCRIPT, include_bytes!("../files/messages/store.js")),
    ("messages/talk.js", JAVASCRIPT, include_bytes!("../files/messages/talk.js")),
    ("messages/words.js", JAVASCRIPT, include_bytes!("../files/messages/words.js")),
    // The English list of BIP 39, as the crate `bip39` has it (CC0).
    (
        "messages/words.txt",
        "text/plain; charset=utf-8",
        include_bytes!("../files/messages/words.txt"),
    ),
];
type File = (&'static str, &'static str, &'static [u8]);
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// The door.
#[derive(Debug)]
pub struct Page {
    editions: Vec<Edition>,
    has_radios: bool,
    /// [`POLICY`] with the server that has the map's tiles.
    map_policy: HeaderValue,
}

impl Door for Page {
    fn name(&self) -> &'static str {
        "page"
    }

    fn open(self: Box<Self>, _: &House, answers: &mut Answers<'_>) {
        let page: Arc<Self> = self.into();
        let mut routes = answers.on(Port::Clients);
        routes
            .get("/", "page", &page, Self::index)
            .get("/invited/{invite}", "page", &page, Self::invited)
            // Here, since it answers for the whole page: browsers let it do so for what lies beside it.
            .get("/worker.js", "page_worker", &page, Self::worker)
            .get("/page/manifest.json", "page_manifest", &page, Self::manifest)
            .get("/page/code.svg", "page_code", &page, Self::code)
            .get("/page/{*file}", "page_file", &page, Self::file);
        if page.has_radios {
            routes.get("/messages", "page_messages", &page, Self::messages);
        }
    }
}

impl Page {
    /// The page of this operator, with the one that writes to radios where the relay reaches them.
    ///
    /// # Errors
    /// When nobody is reached at the operator's contact, or no map can be where its tiles are to be.
    pub fn new(operator: &Operator, has_radios: bool) -> Result<Self, OperatorError> {
        let editions = Edition::all(operator, has_radios)?;
        let server = operator.map_server()?.unwrap_or_default();
        let policy = POLICY.replace(IMAGES, &format!("{IMAGES} {server}"));
        let map_policy = HeaderValue::try_from(policy).expect("a server's name is ASCII");
        Ok(Self { editions, has_radios, map_policy })
    }

    fn edition(&self, call: &Call) -> &Edition {
        let codes: Vec<_> = self.editions.iter().map(|edition| edition.code).collect();
        let code = call.language(&codes);
        self.editions.iter().find(|edition| edition.code == code).expect("it is one of them")
    }

    async fn index(&self, call: &mut Call) -> Result<Answer, Problem> {
        Ok(answer("text/html; charset=utf-8", self.edition(call).index.clone()))
    }

    async fn messages(&self, call: &mut Call) -> Result<Answer, Problem> {
        let mut answer = answer("text/html; charset=utf-8", self.edition(call).messages.clone());
        answer.headers_mut().insert(header::CONTENT_SECURITY_POLICY, self.map_policy.clone());
        Ok(answer)
    }

    async fn manifest(&self, call: &mut Call) -> Result<Answer, Problem> {
        Ok(answer("application/manifest+json", self.edition(call).manifest.clone()))
    }

    async fn worker(&self, call: &mut Call) -> Result<Answer, Problem> {
        Ok(answer(JAVASCRIPT, self.edition(call).worker.clone()))
    }

    /// Somebody has opened an invitation in a browser: its token goes behind the `#`, which is sent to nobody.
    async fn invited(&self, call: &mut Call) -> Result<Answer, Problem> {
        let token = call.parameter("invite").unwrap_or_default();
        let token: String = form_urlencoded::byte_serialize(token.as_bytes()).collect();
        let mut answer = answer("text/plain; charset=utf-8", Bytes::new());
        *answer.status_mut() = StatusCode::SEE_OTHER;
        let place = HeaderValue::try_from(format!("../#invited={token}"));
        answer.headers_mut().insert(header::LOCATION, place.expect("encoded text is ASCII"));
        Ok(answer)
    }

    async fn file(&self, call: &mut Call) -> Result<Answer, Problem> {
        let wanted = call.parameter("file").unwrap_or_default();
        let found = files(self.has_radios).find(|(name, ..)| *name == wanted);
        let (_, kind, content) = found.ok_or(codes::NOT_FOUND)?;
        Ok(answer(kind, Bytes::from_static(content)))
    }

    /// `text` of the query as a QR code.
    async fn code(&self, call: &mut Call) -> Result<Answer, Problem> {
        let text = call.field("text");
        let text = text.filter(|text| text.len() <= CODE_BYTES_MAX).ok_or(codes::BAD_REQUEST)?;
        let code = QrCode::encode_text(&text, QrCodeEcc::Medium).map_err(|_| codes::BAD_REQUEST)?;
        Ok(answer("image/svg+xml", draw(&code).into()))
    }
}

/// All that browsers fetch beside the pages.
fn files(has_radios: bool) -> impl Iterator<Item = &'static File> {
    FILES.iter().chain(MESSAGES_FILES.iter().filter(move |_| has_radios))
}

/// Dark modules as one path, with the quiet zone that the standard asks for.
fn draw(code: &QrCode) -> String {
    const QUIET: i32 = 4;
    let size = code.size() + 2 * QUIET;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {size} {size}\" \
         shape-rendering=\"crispEdges\"><path d=\""
    );
    let modules = (0..code.size()).flat_map(|y| (0..code.size()).map(move |x| (x, y)));
    for (x, y) in modules.filter(|(x, y)| code.get_module(*x, *y)) {
        write!(svg, "M{} {}h1v1h-1z", x + QUIET, y + QUIET).expect("a string takes it");
    }
    svg + "\"/></svg>"
}

fn answer(kind: &'static str, content: Bytes) -> Answer {
    answer_page(kind, POLICY, content)
}
