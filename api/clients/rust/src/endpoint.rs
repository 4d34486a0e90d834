//! Parsing of gateway URLs.

use http::{Uri, uri::Scheme};

/// Error returned when a gateway URL is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// The given gateway address is not an absolute URL.
    #[error(
        "invalid gateway URL: expected a URL such as https://gateway.example or \
         http://127.0.0.1:8080"
    )]
    InvalidUrl,
    /// The gateway URL starts with a scheme other than `http` or `https`.
    #[error("the gateway URL must start with http:// or https://")]
    UnsupportedScheme,
    /// The gateway URL has a query string, which is not allowed.
    #[error("the gateway URL must not have a query string")]
    HasQuery,
    /// The gateway URL does not fit into a contact link.
    #[error("the gateway URL must have at most 255 bytes")]
    TooLong,
}

/// The base URL of a gateway (the server that the client connects to). The URL may include a path
/// prefix. Examples are `/relay` for a server behind a proxy, and the path of an invitation to
/// register.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{}", self.uri.to_string().trim_end_matches('/'))]
pub struct Endpoint {
    pub(crate) uri: Uri,
}

impl Endpoint {
    /// Parses a gateway URL.
    ///
    /// # Errors
    /// Returns an [`EndpointError`] if the URL is malformed, is not HTTP or HTTPS, or has a query
    /// string.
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

    /// Appends `path` to the gateway's base URL.
    pub(crate) fn join(&self, path: &str) -> Uri {
        let mut parts = self.uri.clone().into_parts();
        let path = format!("{}{path}", self.uri.path().trim_end_matches('/'));
        parts.path_and_query = Some(path.parse().expect("paths are percent-encoded"));
        Uri::from_parts(parts).expect("scheme, host and path form a valid URL")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_gateway_urls() {
        let plain = Endpoint::parse("http://127.0.0.1:8080").unwrap();
        assert_eq!(plain.join("/ws").to_string(), "http://127.0.0.1:8080/ws");
        assert_eq!(plain.to_string(), "http://127.0.0.1:8080");
        let tls = Endpoint::parse("https://gateway.example/").unwrap();
        assert_eq!(tls.join("/ws"), "https://gateway.example/ws");
        let prefixed = Endpoint::parse("https://gateway.example/invited/1f/").unwrap();
        assert_eq!(prefixed.join("/ws").to_string(), "https://gateway.example/invited/1f/ws");
        let v6 = Endpoint::parse("http://[::1]:80").unwrap();
        assert_eq!(v6.join("/ws"), "http://[::1]:80/ws");
    }

    #[test]
    fn rejects_invalid_gateway_urls() {
        assert_eq!(Endpoint::parse("gateway"), Err(EndpointError::InvalidUrl));
        assert_eq!(Endpoint::parse(""), Err(EndpointError::InvalidUrl));
        assert_eq!(Endpoint::parse("ftp://gateway"), Err(EndpointError::UnsupportedScheme));
        assert_eq!(Endpoint::parse("http://gateway/?a=b"), Err(EndpointError::HasQuery));
    }
}
