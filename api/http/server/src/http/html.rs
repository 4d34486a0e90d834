//! Helpers for frontends that serve web pages.

use bytes::Bytes;
use http::{HeaderValue, Response, header, request::Parts};

use crate::HttpResponse;

/// Selects one of the `supported` languages (BCP 47) for the response to `request`.
///
/// Uses the `language` query parameter if present, and otherwise `Accept-Language`. Falls back to
/// the first supported language.
pub fn preferred_language<'a>(request: &Parts, supported: &[&'a str]) -> &'a str {
    let mut params = form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
    let requested = params.find(|(name, _)| name == "language").map(|(_, value)| value);
    let accepted = request.headers.get(header::ACCEPT_LANGUAGE);
    let accepted = accepted.and_then(|value| value.to_str().ok()).unwrap_or_default();
    negotiate_language(supported, requested.as_deref().unwrap_or(accepted))
}

fn negotiate_language<'a>(supported: &[&'a str], accepted: &str) -> &'a str {
    // Only the primary subtag matters, so `de-CH;q=0.9` matches `de`.
    let codes = accepted.split(',').filter_map(|range| range.trim().split(['-', ';']).next());
    let mut matches = codes.filter_map(|code| supported.iter().find(|language| **language == code));
    matches.next().unwrap_or(&supported[0])
}

/// Builds a response for a web page or asset, with `csp` as its `Content-Security-Policy`.
pub fn page_response(
    content_type: &'static str,
    csp: &'static str,
    content: Bytes,
) -> HttpResponse {
    let mut response = Response::new(content.into());
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        // Browsers must revalidate, because the content changes when the node is upgraded.
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, csp),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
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
