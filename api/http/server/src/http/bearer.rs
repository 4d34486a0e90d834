//! Parses the bearer token in the `Authorization` header (RFC 6750, section 2.1).

use axum::extract::FromRequestParts;
use heliograph_cluster_api::ApiKey;
use http::{HeaderMap, header, request::Parts};

use crate::{Problem, codes};

/// Maximum token length. Heliograph's API keys have 60 characters, but third-party tokens can have
/// several thousand.
const MAX_TOKEN_BYTES: usize = 4096;

/// Extractor for the request's bearer token. It does not authenticate the token.
pub struct BearerToken(pub ApiKey);

impl<S: Sync> FromRequestParts<S> for BearerToken {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        bearer_token(&parts.headers).map(Self)
    }
}

/// Extracts the bearer token from the request headers, without authenticating it.
///
/// # Errors
/// Returns a 401 problem if the token is missing or malformed.
pub fn bearer_token(headers: &HeaderMap) -> Result<ApiKey, Problem> {
    let value = headers.get(header::AUTHORIZATION).ok_or(codes::TOKEN_MISSING)?;
    let text = value.to_str().map_err(|_| codes::TOKEN_INVALID)?;
    let (scheme, token) = text.split_once(' ').ok_or(codes::TOKEN_MISSING)?;
    let token = token.trim();
    if !scheme.eq_ignore_ascii_case("bearer") || token.is_empty() {
        return Err(codes::TOKEN_MISSING.into());
    }
    if token.len() > MAX_TOKEN_BYTES {
        return Err(codes::TOKEN_INVALID.into());
    }
    Ok(ApiKey::from_text(token))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn headers_with(value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_str(value).unwrap());
        headers
    }

    #[test]
    fn accepts_lowercase_scheme_and_rejects_malformed_tokens() {
        let token = bearer_token(&headers_with("bearer  abc")).unwrap();
        assert_eq!(token.expose(), "abc");
        for (invalid, code) in [
            ("Basic abc", codes::TOKEN_MISSING),
            ("Bearer", codes::TOKEN_MISSING),
            ("Bearer ", codes::TOKEN_MISSING),
        ] {
            assert_eq!(bearer_token(&headers_with(invalid)).unwrap_err().code(), code, "{invalid}");
        }
        let long = format!("Bearer {}", "x".repeat(10_000));
        let problem = bearer_token(&headers_with(&long)).unwrap_err();
        assert_eq!(problem.code(), codes::TOKEN_INVALID);
    }
}
