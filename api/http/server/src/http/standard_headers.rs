//! The standard request headers that a server must not ignore (RFC 9110 and RFC 9112).
//!
//! `docs/reference/http.md` lists the behavior for each header.

use axum::response::{IntoResponse as _, Response};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header, request::Parts,
    uri::Authority,
};

use crate::{Problem, codes, http::request_body::has_body};

/// Content codings that leave the body as it is. `utf-8` is not a coding, but some Java clients
/// send it.
const PLAIN_CODINGS: [&str; 3] = ["identity", "utf-8", "utf8"];

/// Returns the elements of a comma-separated header. A value that is not ASCII is one element.
pub(crate) fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or("?"));
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|item| !item.is_empty())
}

/// Rejects a request whose headers ask for something that no route supports.
pub(crate) fn check(request: &Parts) -> Result<(), Problem> {
    let Parts { method, headers, .. } = request;
    let has_other = |name, known: &[&str]| {
        elements(headers, name).any(|item| !known.iter().any(|k| item.eq_ignore_ascii_case(k)))
    };
    if !has_valid_host(request) {
        return Err(Problem::from(codes::BAD_REQUEST).detail("Send exactly one valid Host header."));
    }
    if has_other(header::TRANSFER_ENCODING, &["chunked"]) {
        return Err(codes::NOT_IMPLEMENTED.into());
    }
    if has_other(header::EXPECT, &["100-continue"]) {
        return Err(codes::EXPECTATION_FAILED.into());
    }
    if has_body(headers) && has_other(header::CONTENT_ENCODING, &PLAIN_CODINGS) {
        let problem = Problem::from(codes::UNSUPPORTED_ENCODING);
        return Err(problem.header(header::ACCEPT_ENCODING, HeaderValue::from_static("identity")));
    }
    if method == Method::PUT && headers.contains_key(header::CONTENT_RANGE) {
        let detail =
            "Partial updates are not supported. Send the whole body without Content-Range.";
        return Err(Problem::from(codes::BAD_REQUEST).detail(detail));
    }
    // No resource that can be changed has an entity tag, and no handler can make a change depend on
    // whether the resource exists. Ignoring the condition could overwrite data.
    if !method.is_safe()
        && (headers.contains_key(header::IF_MATCH)
            || elements(headers, header::IF_NONE_MATCH).any(|tag| tag == "*"))
    {
        return Err(codes::PRECONDITION_FAILED.into());
    }
    Ok(())
}

fn has_valid_host(request: &Parts) -> bool {
    let mut hosts = request.headers.get_all(header::HOST).iter().map(HeaderValue::as_bytes);
    match (hosts.next(), hosts.next()) {
        (None, _) => request.version == Version::HTTP_10,
        (Some([]), None) => true,
        (Some(host), None) => !host.contains(&b'@') && Authority::try_from(host).is_ok(),
        (Some(_), Some(_)) => false,
    }
}

/// The `If-Match` and `If-None-Match` headers of a request.
pub(crate) struct Preconditions(HeaderMap);

impl Preconditions {
    pub(crate) fn of(request: &HeaderMap) -> Self {
        let mut headers = HeaderMap::new();
        for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
            for value in request.get_all(&name) {
                headers.append(&name, value.clone());
            }
        }
        Self(headers)
    }

    /// Replaces a response that has an entity tag with 412 or 304 if a condition is false (RFC
    /// 9110, section 13.2.2).
    pub(crate) fn apply(&self, response: Response) -> Response {
        let Some(etag) = response.headers().get(header::ETAG) else { return response };
        let matches = |tag: &str| tag == "*" || etag == tag;
        if self.0.contains_key(header::IF_MATCH)
            && !elements(&self.0, header::IF_MATCH).any(matches)
        {
            return Problem::from(codes::PRECONDITION_FAILED).into_response();
        }
        if !elements(&self.0, header::IF_NONE_MATCH)
            .any(|tag| matches(tag.trim_start_matches("W/")))
        {
            return response;
        }
        let (mut head, _) = response.into_parts();
        head.status = StatusCode::NOT_MODIFIED;
        head.headers.remove(header::CONTENT_RANGE);
        head.headers.remove(header::CONTENT_LENGTH);
        head.into_response()
    }
}
