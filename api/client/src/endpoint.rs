//! Where a gateway is.

use http::{Uri, uri::Scheme};

/// Why a text names no gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// Not a URL.
    #[error("a gateway is named by a URL such as https://gateway.example or http://127.0.0.1:8080")]
    InvalidUrl,
    /// Neither http nor https.
    #[error("a gateway's URL begins with http:// or https://")]
    UnsupportedScheme,
    /// A query.
    #[error("a gateway's URL has no query")]
    HasQuery,
}

/// A gateway's address: scheme, host, port, and what all paths begin with: `/relay` behind a proxy, or an
/// invitation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub(crate) uri: Uri,
}

impl Endpoint {
    /// Reads a URL.
    ///
    /// # Errors
    /// When it is none, or has another scheme or a query.
    pub fn parse(url: &str) -> Result<Self, EndpointError> {
        let uri: Uri = url.parse().map_err(|_| EndpointError::InvalidUrl)?;
        match uri.scheme() {
            Some(scheme) if *scheme == Scheme::HTTPS || *scheme == Scheme::HTTP => {}
            Some(_) => return Err(EndpointError::UnsupportedScheme),
            None => return Err(EndpointError::InvalidUrl),
        }
        if uri.host().is_none_or(str::is_empty) {
            return Err(EndpointError::InvalidUrl);
        }
        if uri.query().is_some() {
            return Err(EndpointError::HasQuery);
        }
        Ok(Self { uri })
    }

    /// The URL of a path at this gateway.
    pub(crate) fn join(&self, path: &str) -> Uri {
        let mut parts = self.uri.clone().into_parts();
        let path = format!("{}{path}", self.uri.path().trim_end_matches('/'));
        parts.path_and_query = Some(path.parse().expect("paths are percent-encoded"));
        Uri::from_parts(parts).expect("scheme, host and path make a URL")
    }
}

/// Host (without the brackets of an IPv6 address) and port of a URL.
pub(crate) fn dial_address(uri: &Uri) -> (String, u16) {
    let default = if uri.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    (host, uri.port_u16().unwrap_or(default))
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.uri.to_string().trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_gateway_urls() {
        let plain = Endpoint::parse("http://127.0.0.1:8080").unwrap();
        assert_eq!(dial_address(&plain.uri), ("127.0.0.1".into(), 8080));
        assert_eq!(plain.join("/ws").to_string(), "http://127.0.0.1:8080/ws");
        assert_eq!(plain.to_string(), "http://127.0.0.1:8080");
        let tls = Endpoint::parse("https://gateway.example/").unwrap();
        assert_eq!(dial_address(&tls.uri), ("gateway.example".into(), 443));
        let prefixed = Endpoint::parse("https://gateway.example/invited/1f/").unwrap();
        assert_eq!(prefixed.join("/ws").to_string(), "https://gateway.example/invited/1f/ws");
        let v6 = Endpoint::parse("http://[::1]:80").unwrap();
        assert_eq!(dial_address(&v6.uri).0, "::1");
    }

    #[test]
    fn rejects_invalid_gateway_urls() {
        assert_eq!(Endpoint::parse("gateway"), Err(EndpointError::InvalidUrl));
        assert_eq!(Endpoint::parse(""), Err(EndpointError::InvalidUrl));
        assert_eq!(Endpoint::parse("ftp://gateway"), Err(EndpointError::UnsupportedScheme));
        assert_eq!(Endpoint::parse("http://gateway/?a=b"), Err(EndpointError::HasQuery));
    }
}
