//! What pages have in common, whichever door they are of.

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderValue, Response, header};

use crate::{HttpResponse, RequestContext};

impl RequestContext {
    /// A field of the query.
    pub fn query_param(&self, name: &str) -> Option<Cow<'_, str>> {
        let query = self.parts.uri.query().unwrap_or_default();
        let mut params = form_urlencoded::parse(query.as_bytes());
        params.find(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Which of these languages (BCP 47) whoever asks reads: the one that `language` in the query names, else the best of
    /// those that their browser lists, else the first.
    pub fn preferred_language<'a>(&self, supported: &[&'a str]) -> &'a str {
        let accepted = self.parts.headers.get(header::ACCEPT_LANGUAGE);
        let accepted = accepted.and_then(|value| value.to_str().ok()).unwrap_or_default();
        negotiate_language(supported, self.query_param("language").as_deref().unwrap_or(accepted))
    }
}

fn negotiate_language<'a>(supported: &[&'a str], accepted: &str) -> &'a str {
    // `de-CH;q=0.9` is German.
    let codes = accepted.split(',').filter_map(|range| range.trim().split(['-', ';']).next());
    let mut matches = codes.filter_map(|code| supported.iter().find(|language| **language == code));
    matches.next().unwrap_or(&supported[0])
}

/// A part of a page, which may load what `policy` says (Content-Security-Policy).
pub fn page_response(
    content_type: &'static str,
    csp: &'static str,
    content: Bytes,
) -> HttpResponse {
    let mut response = Response::new(content.into());
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        // It changes with the node's release.
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, csp),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// `text` as HTML shows it, also within quotes.
pub fn escape_html(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_first_supported_language_or_default() {
        for (accept_language, expected) in [
            ("de-CH,de;q=0.9,en;q=0.8", "de"),
            ("la, uk;q=0.5", "uk"),
            ("fr", "fr"),
            ("den", "en"),
            ("", "en"),
        ] {
            assert_eq!(
                negotiate_language(&["en", "de", "fr", "uk"], accept_language),
                expected,
                "{accept_language}"
            );
        }
    }
}
