//! The web app served at a node's root URL.
//!
//! The home page describes the relay, shows its health and explains how to connect a phone. It also
//! runs a demo in which two simulated phones talk through two nodes. If the mesh frontend is
//! enabled, a second page sends messages to radios.
//!
//! All files are embedded in the binary, and none comes from a third party. The demo uses the
//! TypeScript SDK, whose compiled files are committed in `api/clients/typescript/dist`. Building this
//! crate therefore does not need Node.js.
//!
//! # Example
//!
//! Create the frontend to pass to [`heliograph_server::Server::start`]. The operator's details are
//! validated when the pages are rendered.
//!
//! ```
//! use heliograph_web::{EnabledFrontends, OperatorInfo, OperatorInfoError, WebFrontend};
//!
//! let mut operator = OperatorInfo {
//!     name: Some("Valley Relay".to_owned()),
//!     contact: Some("admin@example.org".to_owned()),
//!     ..OperatorInfo::default()
//! };
//! let frontends = EnabledFrontends { mesh: true, mosaic: false };
//! let frontend = WebFrontend::new(&operator, frontends)?;
//!
//! operator.contact = Some("javascript:alert(1)".to_owned());
//! let error = WebFrontend::new(&operator, frontends).unwrap_err();
//! assert_eq!(error, OperatorInfoError::InvalidContact);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod api_reference;
mod localization;
mod operator;

use std::{fmt::Write as _, sync::Arc};

use axum::extract::State;
use bytes::Bytes;
use heliograph_server::{
    Frontend, FrontendContext, HttpResponse, Path, Port, Problem, Query, ServerBuilder, codes, cpu,
    page_response, preferred_language,
};
use http::{HeaderValue, StatusCode, header, request::Parts};
use qrcodegen::{QrCode, QrCodeEcc};
use serde::Deserialize;

use self::localization::LocalizedPage;
pub use self::operator::{OperatorInfo, OperatorInfoError};

/// Allows only same-origin scripts and resources. `connect-src` is open because the demo phones
/// connect to other nodes.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; \
                      connect-src *; manifest-src 'self'; worker-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";
/// The `img-src` directive of the Content-Security-Policy header. For the page with the map, the
/// URL of the tile server is appended to it.
const IMG_SRC_DIRECTIVE: &str = "img-src 'self' blob:";
/// Maximum length of the text in a QR code, in bytes. A Meshtastic contact link needs 150. The
/// limit is low because anyone can request a QR code, and encoding 512 bytes would take
/// milliseconds of CPU time.
const MAX_QR_TEXT_BYTES: usize = 200;

/// Name, content type and content of the language-independent assets. Browsers cache all of them.
const ASSETS: &[Asset] = &[
    ("style.css", "text/css; charset=utf-8", include_bytes!("../files/style.css")),
    ("main.js", JAVASCRIPT, include_bytes!("../files/main.js")),
    ("call.js", JAVASCRIPT, include_bytes!("../files/call.js")),
    ("bytes.js", JAVASCRIPT, include_bytes!("../files/bytes.js")),
    ("dom.js", JAVASCRIPT, include_bytes!("../files/dom.js")),
    ("errors.js", JAVASCRIPT, include_bytes!("../files/errors.js")),
    ("i18n.js", JAVASCRIPT, include_bytes!("../files/i18n.js")),
    ("icon.svg", "image/svg+xml", include_bytes!("../files/icon.svg")),
    ("icon-192.png", "image/png", include_bytes!("../files/icon-192.png")),
    ("icon-512.png", "image/png", include_bytes!("../files/icon-512.png")),
    // This app icon has square corners, because phones crop it to their own icon shape.
    ("icon-full.png", "image/png", include_bytes!("../files/icon-full.png")),
];
/// The modules of the TypeScript SDK that run in browsers.
const SDK_ASSETS: &[Asset] = &[
    ("sdk/bytes.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/bytes.js")),
    (
        "sdk/certificate.js",
        JAVASCRIPT,
        include_bytes!("../../../clients/typescript/dist/certificate.js"),
    ),
    ("sdk/client.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/client.js")),
    (
        "sdk/connection.js",
        JAVASCRIPT,
        include_bytes!("../../../clients/typescript/dist/connection.js"),
    ),
    ("sdk/contact.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/contact.js")),
    ("sdk/errors.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/errors.js")),
    ("sdk/files.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/files.js")),
    (
        "sdk/group-driver.js",
        JAVASCRIPT,
        include_bytes!("../../../clients/typescript/dist/group-driver.js"),
    ),
    (
        "sdk/group-events.js",
        JAVASCRIPT,
        include_bytes!("../../../clients/typescript/dist/group-events.js"),
    ),
    (
        "sdk/group-feed.js",
        JAVASCRIPT,
        include_bytes!("../../../clients/typescript/dist/group-feed.js"),
    ),
    (
        "sdk/group-store.js",
        JAVASCRIPT,
        include_bytes!("../../../clients/typescript/dist/group-store.js"),
    ),
    ("sdk/groups.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/groups.js")),
    ("sdk/hpke.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/hpke.js")),
    ("sdk/identity.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/identity.js")),
    ("sdk/index.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/index.js")),
    ("sdk/messages.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/messages.js")),
    ("sdk/nodes.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/nodes.js")),
    ("sdk/outbox.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/outbox.js")),
    ("sdk/reader.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/reader.js")),
    ("sdk/relay.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/relay.js")),
    ("sdk/replay.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/replay.js")),
    ("sdk/scope.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/scope.js")),
    ("sdk/store.js", JAVASCRIPT, include_bytes!("../../../clients/typescript/dist/store.js")),
];
/// Additional assets of the messaging page.
const MESSAGING_ASSETS: &[Asset] = &[
    (
        "messages/style.css",
        "text/css; charset=utf-8",
        include_bytes!("../files/messages/style.css"),
    ),
    ("messages/main.js", JAVASCRIPT, include_bytes!("../files/messages/main.js")),
    ("messages/account.js", JAVASCRIPT, include_bytes!("../files/messages/account.js")),
    ("messages/mailbox.js", JAVASCRIPT, include_bytes!("../files/messages/mailbox.js")),
    ("messages/weather.js", JAVASCRIPT, include_bytes!("../files/messages/weather.js")),
    ("messages/replies.js", JAVASCRIPT, include_bytes!("../files/messages/replies.js")),
    ("messages/map.js", JAVASCRIPT, include_bytes!("../files/messages/map.js")),
    ("messages/chat-list.js", JAVASCRIPT, include_bytes!("../files/messages/chat-list.js")),
    ("messages/channels.js", JAVASCRIPT, include_bytes!("../files/messages/channels.js")),
    ("messages/plan.js", JAVASCRIPT, include_bytes!("../files/messages/plan.js")),
    ("messages/radio-crypto.js", JAVASCRIPT, include_bytes!("../files/messages/radio-crypto.js")),
    ("messages/relay-client.js", JAVASCRIPT, include_bytes!("../files/messages/relay-client.js")),
    ("messages/format.js", JAVASCRIPT, include_bytes!("../files/messages/format.js")),
    ("messages/store.js", JAVASCRIPT, include_bytes!("../files/messages/store.js")),
    ("messages/contact.js", JAVASCRIPT, include_bytes!("../files/messages/contact.js")),
    ("messages/radio-keys.js", JAVASCRIPT, include_bytes!("../files/messages/radio-keys.js")),
    ("messages/chat.js", JAVASCRIPT, include_bytes!("../files/messages/chat.js")),
    (
        "messages/recovery-phrase.js",
        JAVASCRIPT,
        include_bytes!("../files/messages/recovery-phrase.js"),
    ),
    // The English BIP 39 word list, taken from the `bip39` crate (CC0).
    (
        "messages/words.txt",
        "text/plain; charset=utf-8",
        include_bytes!("../files/messages/words.txt"),
    ),
];
type Asset = (&'static str, &'static str, &'static [u8]);
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// The optional frontends that have a web page. The home page links to the enabled ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EnabledFrontends {
    /// Whether the Meshtastic frontend is enabled. The web app then includes the messaging page.
    pub mesh: bool,
    /// Whether the Mosaic frontend is enabled. That frontend serves its own pages.
    pub mosaic: bool,
}

/// The frontend that serves the web app.
#[derive(Debug)]
pub struct WebFrontend {
    pages: Vec<LocalizedPage>,
    mesh_enabled: bool,
    /// [`CONTENT_SECURITY_POLICY`] extended with the map's tile server.
    map_csp: HeaderValue,
}

impl Frontend for WebFrontend {
    fn name(&self) -> &'static str {
        "page"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        api_reference::register(builder);
        let page: Arc<Self> = self.into();
        let mut routes = builder.routes(Port::Client);
        routes
            .page("/", "page", &page, index)
            .page("/invited/{invite}", "page", &page, redirect_invitation)
            // The service worker is served at the root, because its scope is limited to its own
            // directory.
            .page("/worker.js", "page_worker", &page, service_worker)
            .page("/page/manifest.json", "page_manifest", &page, manifest)
            .page("/page/code.svg", "page_code", &page, qr_code)
            .page("/page/{*file}", "page_file", &page, asset);
        if page.mesh_enabled {
            routes.page("/messages", "page_messages", &page, messages);
        }
    }
}

impl WebFrontend {
    /// Renders the web app in all languages.
    ///
    /// # Errors
    /// Returns an [`OperatorInfoError`] if the operator's contact or map tile URL is invalid.
    pub fn new(
        operator: &OperatorInfo,
        frontends: EnabledFrontends,
    ) -> Result<Self, OperatorInfoError> {
        let pages = LocalizedPage::render_all(operator, frontends)?;
        let server = operator.tile_origin()?.unwrap_or_default();
        let policy = CONTENT_SECURITY_POLICY
            .replace(IMG_SRC_DIRECTIVE, &format!("{IMG_SRC_DIRECTIVE} {server}"));
        let map_csp = HeaderValue::try_from(policy).expect("the tile server's host name is ASCII");
        Ok(Self { pages, mesh_enabled: frontends.mesh, map_csp })
    }

    fn localized_page(&self, request: &Parts) -> &LocalizedPage {
        let languages: Vec<_> = self.pages.iter().map(|page| page.language).collect();
        let language = preferred_language(request, &languages);
        self.pages
            .iter()
            .find(|page| page.language == language)
            .expect("the language was chosen from these pages")
    }
}

async fn index(State(app): State<Arc<WebFrontend>>, request: Parts) -> HttpResponse {
    asset_response("text/html; charset=utf-8", app.localized_page(&request).index.clone())
}

async fn messages(State(app): State<Arc<WebFrontend>>, request: Parts) -> HttpResponse {
    let mut response =
        asset_response("text/html; charset=utf-8", app.localized_page(&request).messages.clone());
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, app.map_csp.clone());
    response
}

async fn manifest(State(app): State<Arc<WebFrontend>>, request: Parts) -> HttpResponse {
    asset_response("application/manifest+json", app.localized_page(&request).manifest.clone())
}

async fn service_worker(State(app): State<Arc<WebFrontend>>, request: Parts) -> HttpResponse {
    asset_response(JAVASCRIPT, app.localized_page(&request).service_worker.clone())
}

/// Redirects an invitation link to the home page. The token moves into the URL fragment, which
/// browsers never send to a server.
async fn redirect_invitation(Path(token): Path<String>) -> HttpResponse {
    let token: String = form_urlencoded::byte_serialize(token.as_bytes()).collect();
    let mut response = asset_response("text/plain; charset=utf-8", Bytes::new());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let location = HeaderValue::try_from(format!("../#invited={token}"));
    response
        .headers_mut()
        .insert(header::LOCATION, location.expect("percent-encoded text is ASCII"));
    response
}

async fn asset(
    State(app): State<Arc<WebFrontend>>,
    Path(path): Path<String>,
) -> Result<HttpResponse, Problem> {
    let asset = assets(app.mesh_enabled).find(|(name, ..)| *name == path);
    let (_, content_type, content) = asset.ok_or(codes::NOT_FOUND)?;
    Ok(asset_response(content_type, Bytes::from_static(content)))
}

#[derive(Deserialize)]
struct QrCodeParams {
    text: Option<String>,
}

/// Renders the `text` query parameter as a QR code in SVG format.
async fn qr_code(Query(params): Query<QrCodeParams>) -> Result<HttpResponse, Problem> {
    let text =
        params.text.filter(|text| text.len() <= MAX_QR_TEXT_BYTES).ok_or(codes::BAD_REQUEST)?;
    let render =
        move || QrCode::encode_text(&text, QrCodeEcc::Medium).map(|code| render_qr_svg(&code));
    let svg = cpu::run_blocking(render).await.map_err(|_| codes::BAD_REQUEST)?;
    Ok(asset_response("image/svg+xml", svg.into()))
}

/// Returns all static assets for the enabled pages.
fn assets(mesh_enabled: bool) -> impl Iterator<Item = &'static Asset> {
    ASSETS.iter().chain(SDK_ASSETS).chain(MESSAGING_ASSETS.iter().filter(move |_| mesh_enabled))
}

/// Renders a QR code as one SVG path, with the quiet zone that the standard requires.
fn render_qr_svg(qr_code: &QrCode) -> String {
    const QUIET_ZONE: i32 = 4;
    let size = qr_code.size() + 2 * QUIET_ZONE;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {size} {size}\" \
         shape-rendering=\"crispEdges\"><path d=\""
    );
    let modules = (0..qr_code.size()).flat_map(|y| (0..qr_code.size()).map(move |x| (x, y)));
    for (x, y) in modules.filter(|(x, y)| qr_code.get_module(*x, *y)) {
        write!(svg, "M{} {}h1v1h-1z", x + QUIET_ZONE, y + QUIET_ZONE)
            .expect("writing to a string cannot fail");
    }
    svg + "\"/></svg>"
}

fn asset_response(content_type: &'static str, content: Bytes) -> HttpResponse {
    page_response(content_type, CONTENT_SECURITY_POLICY, content)
}
