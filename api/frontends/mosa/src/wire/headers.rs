//! Validation of the HTTP headers that MOSA requests must carry.

use std::time::Duration;

use http::{HeaderMap, header};

use heliograph_server::Problem;

use crate::codes;

/// Name of the header that carries the client's time in Unix seconds.
pub(crate) const TIMESTAMP_HEADER: &str = "x-mosa-timestamp";

/// Fails with status 406 unless the `Accept` header allows `application/json`.
pub(crate) fn check_accept(headers: &HeaderMap) -> Result<(), Problem> {
    let mut fields = headers.get_all(header::ACCEPT).iter().peekable();
    if fields.peek().is_none() {
        return Ok(());
    }
    let mut media_ranges =
        fields.filter_map(|field| field.to_str().ok()).flat_map(|f| f.split(','));
    if media_ranges.any(accepts_json) { Ok(()) } else { Err(codes::NOT_ACCEPTABLE.into()) }
}

fn accepts_json(range: &str) -> bool {
    let mut parts = range.split(';').map(str::trim);
    let media = parts.next().unwrap_or("");
    let is_excluded = parts.any(|parameter| {
        parameter.split_once('=').is_some_and(|(name, q)| {
            name.trim().eq_ignore_ascii_case("q") && q.trim().parse::<f32>().is_ok_and(|q| q <= 0.0)
        })
    });
    // An empty `Accept` header expresses no preference, so it allows JSON.
    let matches = ["", "*/*", "application/*", "application/json"]
        .iter()
        .any(|candidate| media.eq_ignore_ascii_case(candidate));
    matches && !is_excluded
}

/// Fails with status 415 unless the `Content-Type` is JSON in UTF-8.
pub(crate) fn check_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    let text = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let Some(text) = text else { return Err(codes::UNSUPPORTED_MEDIA_TYPE.into()) };
    let mut parts = text.split(';').map(str::trim);
    let is_json = parts.next().is_some_and(|media| media.eq_ignore_ascii_case("application/json"));
    let is_utf8 = parts.all(|parameter| match parameter.split_once('=') {
        Some((name, value)) if name.trim().eq_ignore_ascii_case("charset") => {
            let value = value.trim().trim_matches('"');
            value.eq_ignore_ascii_case("utf-8") || value.eq_ignore_ascii_case("utf8")
        }
        _ => true,
    });
    if is_json && is_utf8 { Ok(()) } else { Err(codes::UNSUPPORTED_MEDIA_TYPE.into()) }
}

/// Fails with status 401 unless `X-MOSA-Timestamp` is within `max_skew` of `now_ms`. Returns the
/// header value as sent.
pub(crate) fn check_timestamp(
    headers: &HeaderMap,
    now_ms: u64,
    max_skew: Duration,
) -> Result<&str, Problem> {
    let now = now_ms / 1000;
    let reject =
        |code: heliograph_server::ProblemCode| Problem::from(code).extension("server_time", now);
    let value = headers.get(TIMESTAMP_HEADER).ok_or_else(|| reject(codes::TIMESTAMP_MISSING))?;
    let invalid = || reject(codes::TIMESTAMP_INVALID);
    let text = value.to_str().map_err(|_| invalid())?;
    let seconds = timestamp_seconds(headers).ok_or_else(invalid)?;
    if seconds.abs_diff(now) > max_skew.as_secs() {
        return Err(reject(codes::TIMESTAMP_SKEWED));
    }
    Ok(text)
}

/// Returns the value of `X-MOSA-Timestamp` in Unix seconds, or `None` if it is missing or invalid.
pub(crate) fn timestamp_seconds(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get(TIMESTAMP_HEADER)?.to_str().ok()?;
    // The value may have a fraction, and Java prints such a number with an exponent.
    let is_unsigned = text.starts_with(|first: char| first.is_ascii_digit());
    let number = text.parse::<f64>().ok().filter(|number| is_unsigned && *number < 1e19)? as u64;
    // Some clients send the timestamp in milliseconds instead of seconds. Such a value has 13
    // digits.
    let is_milliseconds = number.checked_ilog10() == Some(12);
    Some(if is_milliseconds { number / 1000 } else { number })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn headers_with(name: &'static str, value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_str(value).unwrap());
        headers
    }

    #[test]
    fn accept_header_must_allow_json() {
        assert!(check_accept(&HeaderMap::new()).is_ok());
        for valid in
            ["*/*", "application/json", "text/html, application/*;q=0.1", "Application/JSON"]
        {
            assert!(check_accept(&headers_with("accept", valid)).is_ok(), "{valid}");
        }
        for invalid in ["text/html", "application/json;q=0", "image/*", "application/jsonp"] {
            let problem = check_accept(&headers_with("accept", invalid)).unwrap_err();
            assert_eq!(problem.code(), codes::NOT_ACCEPTABLE, "{invalid}");
        }
    }

    #[test]
    fn content_type_must_be_json_in_utf8() {
        for valid in ["application/json", "application/json; charset=UTF-8", "APPLICATION/JSON"] {
            assert!(check_content_type(&headers_with("content-type", valid)).is_ok(), "{valid}");
        }
        for invalid in ["text/plain", "application/json; charset=latin1", "application/jsonx", ""] {
            assert!(
                check_content_type(&headers_with("content-type", invalid)).is_err(),
                "{invalid}"
            );
        }
        assert!(check_content_type(&HeaderMap::new()).is_err());
    }

    #[test]
    fn timestamp_must_be_within_max_skew() {
        let max_skew = Duration::from_secs(300);
        let check = |text: &str| {
            check_timestamp(&headers_with(TIMESTAMP_HEADER, text), 1_800_000_000_000, max_skew)
                .map(str::to_owned)
                .map_err(|problem| problem.code())
        };
        for valid in ["1800000300", "1799999700", "1800000000999", "1800000000.5", "1.8E9"] {
            assert_eq!(check(valid), Ok(valid.to_owned()));
        }
        for skewed in ["1800000301", "1799999699", "1800000301000.5", "0"] {
            assert_eq!(check(skewed), Err(codes::TIMESTAMP_SKEWED), "{skewed}");
        }
        for invalid in ["", "abc", "-5", "inf", "1e999", "99999999999999999999999", "+1800000000"] {
            assert_eq!(check(invalid), Err(codes::TIMESTAMP_INVALID), "{invalid}");
        }
        let missing = check_timestamp(&HeaderMap::new(), 0, max_skew).unwrap_err();
        assert_eq!(missing.code(), codes::TIMESTAMP_MISSING);
    }
}
