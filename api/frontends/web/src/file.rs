//! A file that does not change while the node runs.

use bytes::Bytes;
use heliograph_server::{HttpResponse, page_response};
use http::{HeaderValue, header};

/// Length of an entity tag in hexadecimal digits. With 128 bits, two versions never share a tag.
const ETAG_DIGITS: usize = 32;

/// A page or asset with its entity tag. Browsers revalidate their copy on every visit, and the
/// server responds with 304 if the tag still matches. The tag depends only on the content, so it is
/// the same on all nodes.
#[derive(Clone, Debug)]
pub(crate) struct StaticFile {
    pub(crate) content: Bytes,
    pub(crate) etag: HeaderValue,
    content_type: &'static str,
    is_compressed: bool,
}

impl StaticFile {
    /// Creates a file whose content type follows from `name`.
    ///
    /// # Panics
    /// Panics if the name has an unknown extension.
    pub(crate) fn new(name: &str, content: impl Into<Bytes>) -> Self {
        let content_type = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("txt") => "text/plain; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("png") => "image/png",
            Some("wasm") => "application/wasm",
            _ if name == "manifest.json" => "application/manifest+json",
            _ => panic!("{name} has no known content type"),
        };
        let content = content.into();
        let etag = format!("\"{}\"", &blake3::hash(&content).to_hex()[..ETAG_DIGITS]);
        let etag = HeaderValue::try_from(etag).expect("hex digits form a valid header value");
        Self { content, etag, content_type, is_compressed: false }
    }

    /// Like [`Self::new`], for content that is compressed with gzip. Every browser accepts gzip.
    pub(crate) fn compressed(name: &str, content: Bytes) -> Self {
        Self { is_compressed: true, ..Self::new(name, content) }
    }

    /// Builds the response, with `csp` as its `Content-Security-Policy`.
    pub(crate) fn response(&self, csp: &'static str) -> HttpResponse {
        let mut response = page_response(self.content_type, csp, self.content.clone());
        response.headers_mut().insert(header::ETAG, self.etag.clone());
        if self.is_compressed {
            response
                .headers_mut()
                .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }
}
